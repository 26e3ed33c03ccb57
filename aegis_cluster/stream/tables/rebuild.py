"""Tracks how far a task has come in computing its materialized ("live") tables again.

A rebuild gives up the state of all derived steps, and sends the current rows of the *bases* through
them: those of captured tables, and of tables of topics. A captured table that lacks rows is
*loaded* from its feed first. Outputs, the steps that send a table's changes,
remember what they have sent, and hold everything back.

A source's task is *ready* once it has caught up, and any other once all its writers are. It
notifies the later tasks so. Then the outputs send how the new result differs from the old one.

Queries get the old result meanwhile, from the steps that still have it.

Each rebuild has an *epoch*, which its records in repartition topics carry, too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.wire.values import unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.stores.state import TaskState
    from aegis_cluster.stream.topology import Node, Topology

PROGRESS: Final = b"\xff\xffrebuild"
REBUILDING: Final = {"rebuild": "unfinished"}
"""An extra entry in a task's saved list of steps ("labels"), by which other workers see that."""
NO_STEPS: Final = {*REBUILDING, "32767"}
"""The entries among a task's labels that are no steps. Releases 0.6 and 0.7 mark views so."""


class Load(msgspec.Struct):
    """Captured tables that get their rows from the feed.

    since: the offset from which they read it; None: not chosen yet.
    behind: the next offset and the end of what the task had passed by then.
    until: where they have all rows; None: not known yet.
    """

    steps: list[str]
    since: int | None = None
    behind: tuple[int, int] = (0, 0)
    until: int | None = None


class Progress(msgspec.Struct):
    """The saved progress of a task's rebuild.

    is_repeat: whether its tables have had rows before.
    stale: the numbers of steps whose state is yet to be deleted.
    bases: the steps that have yet to send their rows; the first one those from the key `cursor` on.
    writers: the upstream tasks that are ready.
    resent: the outputs that send all rows.
    intact: the steps whose rows are still the old result.
    is_distributed: whether the outputs have moved to other tasks, and do not know what was sent.
        The rebuild then begins with exactly the rows of the old result.
    former: for each group-by step, the step number under which its old result is kept.
    """

    epoch: int = 0
    is_active: bool = False
    is_ready: bool = False
    is_repeat: bool = False
    stale: list[int] = []
    bases: list[str] = []
    cursor: bytes = b""
    load: Load | None = None
    writers: list[str] = []
    resent: list[str] = []
    intact: list[str] = []
    former: dict[str, int] = {}
    is_distributed: bool = False

    @classmethod
    def of(cls, state: TaskState) -> Progress:
        return cls.decoded(state.get(PROGRESS))

    @classmethod
    def decoded(cls, data: bytes | None) -> Progress:
        return cls() if data is None else msgspec.msgpack.decode(data, type=cls)

    def save(self, state: TaskState) -> None:
        if self != Progress():
            state.replace(PROGRESS, msgspec.msgpack.encode(self))

    @property
    def numbers(self) -> list[int]:
        """The numbers of all state that was given up, and is not deleted yet."""
        return sorted({*self.stale, *self.former.values()})

    def has_ended(self, epoch: int) -> bool:
        return self.epoch >= epoch and not self.is_active

    def reload(self, steps: list[str]) -> None:
        """Load these captured tables, and those that are being loaded, from the beginning."""
        if steps := sorted({*steps, *(self.load.steps if self.load else ())}):
            self.load = Load(steps)
            self.is_active = True
            self.is_ready = False


class Rebuild:
    """Decides what a task holds back.

    is_suspended: a backfill runs in its place.
    """

    def __init__(self, topology: Topology, state: TaskState) -> None:
        self.progress = Progress.of(state)
        self.is_suspended = False
        # Tables may lag behind their source unless a stream joins them.
        self.may_lag = topology.may_lag

    @property
    def is_active(self) -> bool:
        return self.progress.is_active and not self.is_suspended

    @property
    def is_pausing(self) -> bool:
        """Whether the task has other rows to process before those of its partition."""
        load = self.progress.load
        is_behind = load is not None and (load.since is None or bool(range(*load.behind)))
        return self.is_active and (is_behind or bool(self.progress.bases))

    @property
    def has_all_rows(self) -> bool:
        return self.progress.load is None and not self.progress.bases

    @property
    def must_catch_up(self) -> bool:
        """Whether it has to read to the end of its source. A stream that joins a table waits for
        that table's old rows only."""
        if self.progress.is_distributed:
            return False
        return self.may_lag or not self.progress.is_repeat

    @property
    def holds_steps(self) -> bool:
        """Whether all its steps wait, as within a source transaction. The history of a new table
        passes if a stream joins it, since each record needs the rows of its time."""
        if not self.is_active or self.progress.is_ready:
            return False
        return self.may_lag or self.progress.is_repeat or not self.has_all_rows


def has_guard(saved: bytes) -> bool:
    """Whether a task's saved progress is from within a rebuild."""
    return REBUILDING.keys() <= {*unpack(saved)[3]}


def is_final(topology: Topology, output: Node) -> bool:
    """Whether no live table or join waits for the rows of an output."""
    return output.number not in topology.awaited
