"""Decides whether `keep=`, `partial=`, `replace_rows=` and `drop=` hold for the present edit.

Each holds for one edit, so one that stays in the code excuses no later one. A list of names holds
in the version that adds them. A dict gives each name with the edit that a refusal has named.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, Literal, get_args

from aegis_cluster.client.plans import short_id

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.deployment import Deployment, StoredStep
    from aegis_cluster.stream.settings import ProcessorSettings

Kind = Literal["keep", "partial", "replace_rows", "drop"]

KINDS: Final[tuple[Kind, ...]] = get_args(Kind)


class Exemptions:
    """The exemptions of a version that is to replace the stored one."""

    def __init__(
        self, settings: ProcessorSettings, stored: Deployment, steps: Iterable[StoredStep]
    ) -> None:
        self.given: dict[str, dict[str, str]] = {
            kind: names for kind in KINDS if (names := getattr(settings, kind))
        }
        self.offered: dict[Kind, set[str]] = {}
        """The steps for which `remedy` was asked."""
        self._earlier = stored.exemptions or {}
        self._are_earlier_known = stored.exemptions is not None or not stored.is_deployed
        self._edit = _code(stored.steps), _code(steps), stored.revision

    def holds(self, kind: Kind, name: str) -> bool:
        edit = self.given.get(kind, {}).get(name)
        return edit == self.edit_of(name) or (edit == "" and self._is_unused(kind, name))

    def names(self, kind: Kind) -> set[str]:
        return {name for name in self.given.get(kind, ()) if self.holds(kind, name)}

    def remedy(self, kind: Kind, *names: str) -> str:
        """Return the argument with which an exemption holds for these steps too."""
        if names:
            self.offered.setdefault(kind, set()).update(names)
        wanted = sorted({*names, *self.names(kind)})
        if kind != "keep" and all(self._is_unused(kind, name) for name in wanted):
            return f"{kind}={wanted}"
        return f"{kind}={ {name: self.edit_of(name) for name in wanted} }"

    def _is_unused(self, kind: Kind, name: str) -> bool:
        is_known = self._are_earlier_known or kind == "drop"
        return is_known and name not in self._earlier.get(kind, ())

    def edit_of(self, name: str) -> str:
        """It covers the step's last exemptions, so that it differs even if an edit is repeated."""
        earlier = [self._earlier.get(kind, {}).get(name) for kind in KINDS]
        return short_id(*self._edit, earlier)


def _code(steps: Iterable[StoredStep]) -> list[object]:
    """Leave out what depends on the cluster, so that an edit has one name in all environments."""
    own = (step for step in steps if not (step.is_automatic or step.is_live))
    return [(step.name, step.shape, step.functions) for step in sorted(own, key=lambda s: s.name)]
