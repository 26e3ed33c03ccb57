"""Full tables forget the same oldest entries on every replica, whatever its past.

A replica may have applied its whole log or started from a snapshot. If they forgot different
entries, one leader would recognize a repeat that the next one stores again.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any, Protocol

import pytest

from aegis_cluster.broker.events import table
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.broker.subscriptions import subscription
from aegis_cluster.broker.subscriptions import table as subscription_table
from aegis_cluster.broker.subscriptions.commands import Create, Key, Rules, Settle
from aegis_cluster.broker.subscriptions.table import SubscriptionTable
from aegis_cluster.ids import LogIndex, RecordOffset
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.event_frames import StreamEvents, encode_annotation
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from aegis_cluster.wire.markers import Marker
from tests.broker.events import test_state_machine as events
from tests.broker.harness import batch
from tests.planted import assert_found, fails

if TYPE_CHECKING:
    from collections.abc import Callable

CAPACITY = 6
"""Each table has room for this many entries, and three times as many arrive."""
STEPS = 150


class Table(Protocol):
    """The table of one replica."""

    def apply(self, step: int, chosen: int) -> None:
        """Apply the next committed frame, which concerns the chosen entry."""

    def restarted(self) -> Table:
        """Return the table as it is read back from its snapshot."""

    def body(self) -> Any: ...


class Producers:
    """The table of producers. Those with an open transaction are never forgotten."""

    def __init__(self) -> None:
        self.table = ProducerTable(CAPACITY)

    def apply(self, step: int, chosen: int) -> None:
        place = {"index": LogIndex(step), "offset": RecordOffset(step)}
        if chosen % 5 == 0 and chosen in self.table.open_transactions:
            marker = Marker(chosen, step + 1, chosen % 2 == 0, 1)
            self.table.end_transaction(marker, **place)
            return
        header = batch_header(batch(b"x", producer=(chosen, step, 0)))
        if chosen % 5 == 0:
            header = header._replace(attributes=TRANSACTIONAL_BIT)
        self.table.apply(header, time_ms=step, **place)

    def restarted(self) -> Producers:
        found = Producers()
        chunks = ProducerTable()
        for chunk in self.table.slices():
            chunks.add(chunk)
        for chunk in self.table.aborted_slices():
            chunks.add_aborted(chunk)
        found.table.take_over(chunks)
        return found

    def body(self) -> Any:
        return list(self.table.slices()), list(self.table.aborted_slices())


class EventIds:
    def __init__(self) -> None:
        self.state_machine = EventStateMachine(remembered=CAPACITY)

    def apply(self, step: int, chosen: int) -> None:
        name = f"stream {chosen % 4}"
        state = self.state_machine.stream(name)
        count = 1 + chosen % 3
        ids = events.ids(*range(10 * step, 10 * step + count))
        placed = StreamEvents(name, 0 if state is None else state.version + 1, ids)
        events.apply(self.state_machine, step, 10 * step, encode_annotation([placed]), count)

    def restarted(self) -> EventIds:
        found = EventIds()
        loader = found.state_machine.loader()
        for chunk in self.state_machine.slices():
            loader.add(chunk)
        loader.finish()
        return found

    def body(self) -> Any:
        return list(self.state_machine.slices())


class Settlements:
    """The last settling request of each consumer, which is kept to recognize a repeat."""

    KEY = Key("t", "s")

    def __init__(self) -> None:
        self.table = SubscriptionTable()
        self.table.apply(
            Create(self.KEY, "token", Rules(1_000, 3, "", "round_robin", False), ()), 0
        )

    def apply(self, step: int, chosen: int) -> None:
        self.table.apply(Settle(self.KEY, session=f"consumer {chosen}", number=step), step)

    def restarted(self) -> Settlements:
        found = Settlements()
        found.table = SubscriptionTable()
        for chunk in self.table.slices():
            found.table.add(chunk)
        return found

    def body(self) -> Any:
        return list(self.table.slices())


TABLES = [Producers, EventIds, Settlements]


@pytest.fixture(autouse=True)
def _small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscription, "SUBSCRIPTION_SESSIONS_KEPT", CAPACITY)


def check(make: Callable[[], Table], seed: int) -> None:
    rng = random.Random(seed)
    whole, other = make(), make()
    for step in range(1, STEPS):
        chosen = rng.randrange(3 * CAPACITY)
        whole.apply(step, chosen)
        other.apply(step, chosen)
        if rng.random() < 0.1:
            other = other.restarted()
        assert other.body() == whole.body(), f"after step {step}"


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("make", TABLES, ids=lambda make: make.__name__)
def test_replicas_with_different_pasts_forget_the_same_entries(
    make: Callable[[], Table], seed: int
) -> None:
    check(make, seed)


def snapshots_sort_producers(patch: pytest.MonkeyPatch) -> None:
    """The order decides which producer is forgotten next."""
    right = ProducerTable.slices

    def slices(self: ProducerTable) -> Any:
        return iter([sorted(row for chunk in right(self) for row in chunk)])

    patch.setattr(ProducerTable, "slices", slices)


def snapshots_forget_the_order_of_ids(patch: pytest.MonkeyPatch) -> None:
    right = table.EventStateMachine.slices

    def slices(self: Any) -> Any:
        for kind, rows in right(self):
            yield [kind, rows[::-1] if kind == "known" else rows]

    patch.setattr(table.EventStateMachine, "slices", slices)


def snapshots_sort_consumers(patch: pytest.MonkeyPatch) -> None:
    right = subscription_table._to_fields

    def to_fields(stored: Any) -> list[Any]:
        *rest, settled = right(stored)
        return [*rest, sorted(settled)]

    patch.setattr(subscription_table, "_to_fields", to_fields)


MISTAKES = [
    (Producers, snapshots_sort_producers),
    (EventIds, snapshots_forget_the_order_of_ids),
    (Settlements, snapshots_sort_consumers),
]


@pytest.mark.parametrize(("make", "mistake"), MISTAKES, ids=lambda function: function.__name__)
def test_a_planted_mistake_is_found(
    make: Callable[[], Table], mistake: Callable[[pytest.MonkeyPatch], None]
) -> None:
    assert_found(mistake, fails(lambda: check(make, seed=0), match="after step"))
