"""Copies a disk after a durable write of its bootstrap, and starts the copy much later.

By then the node has acknowledged records, and the only other replica with those records is down.

The rule it protects: a copy never votes as the member that its original has become.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from chaos.bootstrap.run import SEEN_US, Forming, Stuck

if TYPE_CHECKING:
    from aegis_cluster.testing.report import Report
    from aegis_cluster.testing.simulator.node import DiskCopy
    from chaos.bootstrap.node import FormingNode

ROLES: Final = ("creator", "initial member", "later member")
SYNCS: Final = 6
"""The syncs of a node before its shards start."""


class CopiedDisk(Forming):
    """Three nodes form a cluster without faults, and one of them returns to a copy.

    role: how the copied node enters the cluster.
    stage: the index of the copy in `copies`.
    copies: one after each sync before the node's shards start.
    """

    def __init__(self, seed: int, role: str, stage: int) -> None:
        super().__init__(seed, nodes=3)
        self.copies: list[DiskCopy] = []
        self._role = role
        self._stage = stage
        self._has_faults = False

    def _run(self) -> None:
        first, second, third = self._forming
        victim, ahead = (first, second) if self._role == "creator" else (second, first)
        try:
            if self._role == "later member":
                self._finish_bootstrap()
                victim.wipe()
            self._copy_after_syncs(victim)
            self._finish_bootstrap()
            self.bootstrap()
            self.begin_load()
            self._until_ready()
            self._pass(SEEN_US)
            self._restore(victim, [self.copies[self._stage]], away=[third, ahead])
        except Stuck as stuck:
            self._stuck(str(stuck))
        else:
            self.heal()

    def _copy_after_syncs(self, node: FormingNode) -> None:
        was_sync = False

        def before(operation: str, _path: str) -> None:
            nonlocal was_sync
            if was_sync:
                self.copies.append(node.copy_disk())
            was_sync = operation in ("sync", "sync_dir")

        node.disk.before = before  # until the waiting process ends


def run_seed(seed: int) -> Report:
    """Run the role and the stage that a seed selects."""
    stage, role = divmod(seed, len(ROLES))
    return CopiedDisk(seed, ROLES[role], stage % SYNCS).run()
