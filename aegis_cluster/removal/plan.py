"""The plan of a removal."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.errors import TopicNotFound
from aegis_cluster.host.loop_thread import in_thread_to_end

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

Action = Callable[[], Awaitable[object]]


class Artifact(NamedTuple):
    """One thing that a removal deletes.

    database: empty for the cluster, and for files.
    """

    kind: str
    name: str
    database: str = ""

    def __str__(self) -> str:
        return f"{self.kind} {self.name}" + (f" in {self.database}" if self.database else "")


@dataclass
class Removal:
    """The artifacts that have to be deleted for one feature, in order.

    target: the feature, as in "the feed shop".
    obstacles: why it is refused, each with its remedy.
    notes: sentences about what stays.
    """

    target: str
    artifacts: list[Artifact] = field(default_factory=list)
    obstacles: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    _actions: list[Action] = field(default_factory=list)

    def add(self, artifacts: Iterable[Artifact], action: Action) -> None:
        """Plan an action that deletes these artifacts, if there are any."""
        if listed := list(artifacts):
            self.artifacts += listed
            self._actions.append(action)

    def add_blocking(self, artifacts: Iterable[Artifact], action: Callable[[], object]) -> None:
        self.add(artifacts, partial(in_thread_to_end, action))

    def add_topic(self, engine: StreamingEngine, topic: str) -> None:
        self.add([Artifact("topic", topic)], partial(delete_topic, engine, topic))

    async def run(self) -> None:
        for action in self._actions:
            await action()


async def delete_topic(engine: StreamingEngine, topic: str) -> None:
    with suppress(TopicNotFound):
        await engine.delete_topic(topic)
