"""States of projections and aggregates are restored exactly or refused, and a snapshot that the
current program would not have made is ignored."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.errors import Misuse, UnsupportedPayload
from aegis_cluster.event import AggregateRoot, Event, EventStore, ProjectionRunner, StateProjection
from tests.cdc.model import exactly

if TYPE_CHECKING:
    from pathlib import Path

    from tests.event.conftest import Run

ODD: dict[Any, Any] = {
    5: (1, [2, (3,)]), "5": {1, 2}, "sum": Decimal("1.10"), "at": datetime(2024, 1, 2, tzinfo=UTC),
    "large": 2**2000, (1, "a"): None,
}  # fmt: skip


class Kept(StateProjection):
    """The state holds the newest of `states` and the number of events."""

    name, streams = "kept", "*"
    states: tuple[Any, ...] = ()

    def fold(self, state: Any, event: Event) -> Any:
        state["count"] = state.get("count", 0) + 1
        return {**state, **self.states[state["count"] - 1]}


def test_a_projection_state_is_restored_exactly(store_run: Run, tmp_path: Path) -> None:
    path = tmp_path / "views.sqlite"

    async def work(store: EventStore) -> None:
        projection = Kept()
        projection.states = ({"plain": [1, "ü"]}, ODD, {"more": object()})
        await store.append("a", Event("Done"))
        async with ProjectionRunner(store, projection, path) as running:
            await running.catch_up()
            with closing(sqlite3.connect(path)) as db:  # other programs can read the state
                (text,) = db.execute('SELECT state FROM "state of kept"').fetchone()
            assert text == '{"count":1,"plain":[1,"ü"]}'
            await store.append("a", Event("Done"))
            await running.catch_up()
            wanted = {"count": 2, "plain": [1, "ü"], **ODD}
            assert exactly(running.state("a")) == exactly(wanted)
            assert running.states() == {"a": wanted}
            await store.append("a", Event("Done"))
            with pytest.raises(UnsupportedPayload, match=r"The state of 'a' in kept .* object"):
                await running.catch_up()
            assert running.state("a") == wanted

    store_run(work)


def test_a_fold_that_returns_nothing_is_refused(store_run: Run, tmp_path: Path) -> None:
    class Forgetful(StateProjection):
        name, streams = "forgetful", "*"

        def fold(self, state: Any, event: Event) -> Any:
            state["n"] = 1

    class Optional(Forgetful):
        name = "optional"

        def begin(self) -> Any:
            return None

        def fold(self, state: Any, event: Event) -> Any:
            assert state is None
            return state

    async def work(store: EventStore) -> None:
        await store.append("a", [Event("Done"), Event("Done")])
        async with ProjectionRunner(store, Forgetful(), tmp_path / "a") as running:
            with pytest.raises(Misuse, match="return the new state"):
                await running.catch_up()
            assert running.states() == {}
        async with ProjectionRunner(store, Optional(), tmp_path / "a") as running:
            await running.catch_up()
            assert running.states() == {"a": None}

    store_run(work)


class Account(AggregateRoot):
    def __init__(self) -> None:
        self.balance = 0

    def apply(self, event: Event) -> None:
        self.balance += event.data["amount"]


def named(name: str, attribute: str) -> type[AggregateRoot]:
    """Return the class as of another release, under this name and with one more attribute."""

    class Other(Account):
        def __init__(self) -> None:
            setattr(self, attribute, 0)
            self.balance = 0

        def apply(self, event: Event) -> None:
            super().apply(event)
            setattr(self, attribute, getattr(self, attribute) + 1)

    Other.__name__ = name
    return Other


def times(factor: int) -> Any:
    def upcast(event: Event) -> Event:
        return Event("Paid", {"amount": event.data["amount"] * factor})

    return upcast


def test_a_snapshot_from_other_attributes_or_upcasters_is_ignored(store_run: Run) -> None:
    async def work(store: EventStore) -> None:
        def with_factor(factor: int) -> EventStore:
            return EventStore(
                store.engine,
                store.topic,
                partitions=2,
                snapshot_every=10,
                upcasters={"Paid": times(factor)},
            )

        account = Account()
        for _ in range(12):
            account.record(Event("Paid", {"amount": 1}))
        await EventStore(store.engine, store.topic, partitions=2, snapshot_every=10).save(
            "a", account
        )
        counting = await store.load_aggregate(named("Account", "count"), "a")
        assert vars(counting) == {"balance": 12, "count": 12, "version": 11}

        for factor in (100, 1000, 100):
            today = with_factor(factor)
            found = await today.load_aggregate(Account, "a")
            assert found.balance == 12 * factor
            await today.snapshot("a", found)
        assert (await store.load_aggregate(Account, "a")).balance == 12

        # Once the first events are hidden, the snapshot is the only source of the state.
        await store.configure("a", max_count=1)
        assert (await with_factor(100).load_aggregate(Account, "a")).balance == 1200
        with pytest.raises(Misuse, match="keep_snapshots="):
            await with_factor(7).load_aggregate(Account, "a")

    store_run(work)


def test_another_process_of_the_same_program_uses_the_snapshot(store_run: Run) -> None:
    class Loud(Account):
        replayed = 0

        def apply(self, event: Event) -> None:
            type(self).replayed += 1
            super().apply(event)

    async def work(store: EventStore) -> None:
        store = EventStore(store.engine, store.topic, partitions=2, upcasters={"Paid": times(2)})
        await store.append("a", [Event("Paid", {"amount": 1}), Event("Paid", {"amount": 2})])
        await store.snapshot("a", await store.load_aggregate(Loud, "a"))
        Loud.replayed = 0

    async def again(store: EventStore) -> None:
        store = EventStore(store.engine, store.topic, partitions=2, upcasters={"Paid": times(2)})
        await store.append("a", Event("Paid", {"amount": 3}))
        assert (await store.load_aggregate(Loud, "a")).balance == 12
        assert Loud.replayed == 1

    store_run(work)
    store_run(again)


def test_a_snapshot_restores_values_that_json_cannot_hold(store_run: Run) -> None:
    class Odd(AggregateRoot):
        __slots__ = ("beside",)

        def __init__(self) -> None:
            self.beside = 0
            self.odd: Any = None

        def apply(self, event: Event) -> None:
            self.odd, self.beside = ODD, 5

    async def work(store: EventStore) -> None:
        await store.append("a", Event("Done"))
        await store.snapshot("a", await store.load_aggregate(Odd, "a"))
        Odd.apply = None  # type: ignore[assignment]  # the snapshot has it all
        found = await store.load_aggregate(Odd, "a")
        assert exactly(found.odd) == exactly(ODD)
        assert found.beside == 5

    store_run(work)
