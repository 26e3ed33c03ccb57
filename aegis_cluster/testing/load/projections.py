"""Clients append to an event store, follow its streams, and project them into a SQLite file.

The rule it protects: streams have no gaps. An append is stored once and whole, or not at all, as
was acknowledged to its writer. A follower gets each event once and in order, from any position. A
projection has the state that a plain pass over the streams gives.

In this simulated workload, `keep` runs a function in a process with its own cluster client, and
restarts the process after faults until the function returns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import OutcomeUnknown, RequestTimeout, WrongExpectedVersion
from aegis_cluster.event import Event, EventStore, ProjectionRunner, StateProjection
from aegis_cluster.testing.load.workload import Workload

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

TOPIC: Final = "ledger"
STREAMS: Final = ("account-a", "account-b", "account-c")
WRITERS: Final = 3
BIG_PRIME: Final = 1_000_003


class AccountDigests(StateProjection):
    """The number of events of each account, and a digest of their order."""

    name = "ledger"
    streams = "account-*"

    def begin(self) -> Any:
        return [0, 0]

    def fold(self, state: Any, event: Event) -> Any:
        count, digest = state
        return [count + 1, (digest * 31 + event.data["append"]) % BIG_PRIME]


@dataclass(slots=True)
class Append:
    """An append that a writer has tried.

    first: the first version in each stream, if it was acknowledged.
    """

    events: dict[str, list[Event]]
    first: dict[str, int] = field(default_factory=dict)
    is_refused: bool = False


class Projections(Workload):
    """Writers, a follower and a projection."""

    fault_kinds = ("pause", "close", "kill", "replace")
    has_files = True

    async def prepare(self, engine: StreamingEngine) -> None:
        self._partitions = self.rng.choice((1, 2))
        await self._store(engine).info()

    def begin(self) -> None:
        self._appends: list[Append] = []
        self._followed: tuple[str, Mapping[str, int]] = "", {}
        """The follower's position, and the next version of each stream there."""
        self._pattern = self.rng.choice(("account-*", STREAMS[0]))
        """The streams to follow. A single stream is read through its index at first, not from the
        log."""
        for number in range(WRITERS):
            self.keep(f"writer-{number}", self._write)
        self.keep("follower", self._follow)
        self.keep("projector", self._project)

    def _store(self, engine: StreamingEngine) -> EventStore:
        return EventStore(engine, TOPIC, partitions=self._partitions)

    # ---- appending

    async def _write(self, engine: StreamingEngine) -> None:
        store = self._store(engine)
        while not self.have_faults_ended:
            names = self.rng.sample(STREAMS, self.rng.choice((1, 1, 1, 2)))
            expected = {name: (await store.describe(name, timeout=2)).version for name in names}
            await asyncio.sleep(self.rng.choice((0, 0, 0.01)))  # another writer may append first
            number = len(self._appends)
            append = Append({name: self._events(number) for name in names})
            self._appends.append(append)
            await self._append(store, append, expected)
            await asyncio.sleep(self.rng.random() / 20)

    def _events(self, number: int) -> list[Event]:
        return [Event("Moved", {"append": number}) for _ in range(self.rng.choice((1, 3)))]

    async def _append(self, store: EventStore, append: Append, expected: Mapping[str, int]) -> None:
        """Repeat an append until its outcome is known. The store recognises the events by their
        ids."""
        may_be_there = False
        while not append.first and not append.is_refused:
            try:
                results = await store.append_many(append.events, expected, timeout=2)
            except OutcomeUnknown:
                may_be_there = True
            except RequestTimeout:
                append.is_refused = not may_be_there
            except WrongExpectedVersion:
                append.is_refused = True
            else:
                append.first = {name: appended.first_version for name, appended in results.items()}
        for name, first in append.first.items():
            if first != expected[name] + 1:
                self.report_violation(
                    f"{name} was to be at {expected[name]}, and {first} was appended"
                )

    # ---- following

    async def _follow(self, engine: StreamingEngine) -> None:
        position, known = self._followed if self.rng.random() < 0.7 else ("", {})
        following = dict(known)
        store = self._store(engine)
        async with store.subscribe(self._pattern, position=position or None) as events:
            async for event in events:
                name = event.aggregate_id or ""
                if event.version != following.get(name, 0):
                    self.report_violation(
                        f"{event!r} comes in place of version {following.get(name, 0)}"
                    )
                following[name] = (event.version or 0) + 1
                self._followed = str(events.position), dict(following)

    async def _project(self, engine: StreamingEngine) -> None:
        async with ProjectionRunner(self._store(engine), AccountDigests(), self._file) as running:
            await running.run()

    @property
    def _file(self) -> str:
        return str(self.directory / "views.sqlite")

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(
            lambda: (
                not any(
                    name.startswith("writer") for name in (*self.running_programs, *self.replaced)
                )
            )
        )
        store = self._store(engine)
        streams = {name: await store.load(name) for name in STREAMS}
        for name, events in streams.items():
            if [event.version for event in events] != list(range(len(events))):
                self.report_violation(f"{name} has versions {[event.version for event in events]}")
        for number, append in enumerate(self._appends):
            self._check(number, append, streams)
        followed = STREAMS if self._pattern.endswith("*") else (self._pattern,)
        ends = {name: len(streams[name]) for name in followed if streams[name]}
        await self.until(lambda: self._followed[1] == ends)
        async with ProjectionRunner(store, AccountDigests(), self._file) as running:
            await running.catch_up()
            states = running.states()
        if states != (expected := _expected_states(streams)):
            self.report_violation(f"the projection has {states}, and the streams make {expected}")
        self.counts["appends"] = len(self._appends)

    def _check(self, number: int, append: Append, streams: Mapping[str, Sequence[Event]]) -> None:
        """Check that an append is stored as it was acknowledged, or whole or not at all if its
        outcome is unknown."""
        loaded = {
            name: [event for event in streams[name] if event.data["append"] == number]
            for name in append.events
        }
        is_there = any(loaded.values())
        if is_there and append.is_refused:
            self.report_violation(f"append {number} was refused, and is there: {loaded}")
        if append.first and not is_there:
            self.report_violation(f"append {number} was acknowledged, and is not there")
        if is_there:
            for name, events in loaded.items():
                if [got.event_id for got in events] != [
                    appended.event_id for appended in append.events[name]
                ]:
                    self.report_violation(f"append {number} is there in part, or twice: {events}")
                elif append.first and events[0].version != append.first[name]:
                    self.report_violation(
                        f"append {number} is not where its writer was told: {events}"
                    )


def _expected_states(streams: Mapping[str, Sequence[Event]]) -> dict[str, Any]:
    projection = AccountDigests()
    states = dict[str, Any]()
    for name, events in streams.items():
        for event in events:
            states[name] = projection.fold(states.get(name, projection.begin()), event)
    return states
