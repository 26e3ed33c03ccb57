"""The blocking versions of durable consumers and projections work like the asynchronous ones."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import sync
from aegis_cluster.client.subscriptions.persistent import PersistentConfig
from aegis_cluster.errors import LockLost
from aegis_cluster.event import Event, StateProjection
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from pathlib import Path


class Totals(StateProjection):
    """The state is the total of each account."""

    name, streams = "totals", "account-*"

    def fold(self, state: Any, event: Event) -> Any:
        return {"total": state.get("total", 0) + event.data["amount"]}


def test_a_blocking_consumer_can_extend_nack_ack_and_park_events(tmp_path: Path) -> None:
    with sync.StreamingEngine.open(tmp_path) as engine:
        store = sync.EventStore(engine, partitions=1)
        store.append("account-1", [Event("Deposited", {"amount": n}) for n in range(4)])
        store.append("order-1", Event("Placed", {}))
        config = PersistentConfig(ordered=True, ack_timeout="10m")
        with store.persistent_subscription("billing", "account-*", config=config) as consumer:
            first = next(consumer)
            assert (first.data, first.version, first.delivery_count) == ({"amount": 0}, 0, 1)
            first.extend()
            first.nack()
            (again,) = consumer.poll(1, WAIT_MAX_S)
            assert (again.version, again.delivery_count) == (0, 2)
            again.ack()
            with pytest.raises(LockLost):
                again.ack()
            next(consumer).park("not now")
            assert [parked.reason for parked in consumer.subscription.parked()] == ["not now"]
            consumer.subscription.dismiss_parked()
            for version in (2, 3):  # events of one stream are delivered one at a time
                (event,) = consumer.poll(timeout=WAIT_MAX_S)
                assert event.version == version
                consumer.ack([event])


def test_a_blocking_projection_catches_up_and_can_be_rebuilt(tmp_path: Path) -> None:
    with sync.StreamingEngine.open(tmp_path / "data") as engine:
        store = sync.EventStore(engine, partitions=1)
        store.append("account-1", [Event("Deposited", {"amount": n}) for n in range(4)])
        with sync.ProjectionRunner(store, Totals(), tmp_path / "totals.db") as totals:
            assert totals.catch_up() == 4
            assert [event.version for event in store.read("account-1", from_version=2)] == [2, 3]
            assert next(totals.live(f"SELECT count(*) FROM {Totals().table}")) == [(1,)]
            store.append("account-2", Event("Deposited", {"amount": 7}))
            assert totals.catch_up() == 1
            assert totals.states() == {"account-1": {"total": 6}, "account-2": {"total": 7}}
            assert totals.rebuild() == totals.applied == 5
            assert totals.state("account-2") == {"total": 7}
            assert totals.query(f"SELECT count(*) FROM {Totals().table}") == [(2,)]
            assert totals.position._as_dict() == {0: 5}


def test_an_interrupted_poll_loses_no_event(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with sync.StreamingEngine.open(tmp_path) as engine:
        store = sync.EventStore(engine, partitions=1)
        store.append("account-1", [Event("Deposited", {"amount": n}) for n in range(5)])
        with store.subscribe("account-*") as events:
            run: Any = events._portal.run

            def interrupted(work: Any) -> None:
                run(work)
                raise KeyboardInterrupt

            with monkeypatch.context() as patch:
                patch.setattr(events._portal, "run", interrupted)
                with pytest.raises(KeyboardInterrupt):
                    events.poll(2, WAIT_MAX_S)
            found = [
                next(events),
                events.next(WAIT_MAX_S),
                *events.poll(1, WAIT_MAX_S),
                next(events),
            ]
            assert [event.version for event in found if event is not None] == [0, 1, 2, 3]
