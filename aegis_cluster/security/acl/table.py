"""The ACLs of a cluster, and their mode: off, audit or enforce.

The metadata log `__cluster` stores them, and the Kafka and HTTP gateways keep a copy.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from aegis_cluster.basics.changes import ChangedKeys
from aegis_cluster.security.acl.model import Mode
from aegis_cluster.security.acl.rules import RuleSet

if TYPE_CHECKING:
    from aegis_cluster.security.acl.model import Rule


class Acls:
    """The ACLs and their mode.

    version: the index of the command in `__cluster` that has last changed them.
    """

    def __init__(self, mode: Mode = Mode.OFF, rules: Iterable[Rule] = (), version: int = 0) -> None:
        self.mode = mode
        self.rules = RuleSet(rules)
        self.changes: ChangedKeys[Rule] = ChangedKeys(version)

    @property
    def version(self) -> int:
        return self.changes.version

    def change(
        self, version: int, mode: Mode, added: Collection[Rule] = (), removed: Collection[Rule] = ()
    ) -> None:
        self.mode = mode
        self.changes.version = version
        self.rules.change(added, removed)
        self.changes.note([*removed, *added], len(self.rules))

    def __copy__(self) -> Acls:
        """Return equal ACLs, without the past changes."""
        return Acls(self.mode, self.rules, self.version)
