"""The controller's decisions about rules. They are pure functions, as those of `controller`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster import versions
from aegis_cluster.cluster.metadata import ChangeRules, SetMode
from aegis_cluster.errors import Refused
from aegis_cluster.limits import RULES_MAX
from aegis_cluster.rights.model import check_rule

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.rights.model import Mode, Rule


def change_rules(
    table: MetadataTable, added: Sequence[Rule], removed: Sequence[Rule]
) -> ChangeRules | None:
    """Remove some rules and add others. Returns None if nothing changes. Raises `Refused`."""
    for rule in added:
        check_rule(rule)
    rules, staying = table.rights.rules, set(added)
    new = tuple(rule for rule in dict.fromkeys(added) if rule not in rules)
    gone = tuple(rule for rule in dict.fromkeys(removed) if rule in rules and rule not in staying)
    if not new and not gone:
        return None
    _require_release(table)
    if len(rules) + len(new) - len(gone) > RULES_MAX:
        raise Refused(f"A cluster can have {RULES_MAX} rules. Replace some by one for a prefix.")
    return ChangeRules(new, gone)


def set_mode(table: MetadataTable, mode: Mode) -> SetMode | None:
    """Returns None if the cluster is in this mode. Raises `Refused`."""
    if mode is table.rights.mode:
        return None
    _require_release(table)
    return SetMode(mode)


def _require_release(table: MetadataTable) -> None:
    if not versions.may_write(versions.RIGHTS, table.release):
        raise versions.not_finalized("Rules", table.release)
