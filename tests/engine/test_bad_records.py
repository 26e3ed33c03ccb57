"""A record that does not decode or fails a filter stops a subscriber, or follows `on_error`."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from aegis_cluster import EventFilter, TopicPartition, sync
from aegis_cluster.cli.app import run
from aegis_cluster.errors import ConfigError, CorruptRecord


@dataclass
class Order:
    total: int


@pytest.fixture
def engine(tmp_path, monkeypatch):
    monkeypatch.setenv("AEGIS_BOOTSTRAP", str(tmp_path / "data"))
    with sync.StreamingEngine.connect(tmp_path / "data") as engine:
        engine.create_topic("orders")
        totals = [1, "two", 3, "four", 5]
        engine.publish_many("orders", [{"total": total} for total in totals])
        yield engine


def by_iterating(subscriber, count):
    return [next(subscriber).payload.total for _ in range(count)]


def by_polling(subscriber, count):
    totals = []
    while len(totals) < count:
        totals += [message.payload.total for message in subscriber.poll(10)]
    return totals


def by_batches(subscriber, count):
    totals = []
    while len(totals) < count:
        totals += [order.total for order in subscriber.poll_batch().values]
    return totals


@pytest.mark.parametrize("read", [by_iterating, by_polling, by_batches])
def test_dead_letters_have_the_records_and_the_group_goes_past_them(engine, read):
    options = {"start": "earliest", "type": Order, "group": "billing"}
    with engine.subscribe("orders", on_error="dead_letter", **options) as orders:
        assert read(orders, 3) == [1, 3, 5]
        assert orders.skipped == 2
    assert engine.group("billing").positions() == {TopicPartition("orders", 0): 5}
    letters = engine.history("billing.dead", 10)
    assert [letter.payload for letter in letters] == [{"total": "two"}, {"total": "four"}]
    assert [letter.headers["offset"] for letter in letters] == ["1", "3"]
    assert "CorruptRecord" in letters[0].headers["error"]


def test_the_headers_of_a_record_do_not_hide_the_origin_of_its_dead_letter(engine):
    engine.publish("orders", {"total": "six"}, headers={"offset": "+02:00", "trace": "t"})
    engine.publish("orders", {"total": 7})
    with engine.subscribe("orders", start="earliest", type=Order, on_error="dead_letter") as orders:
        assert by_iterating(orders, 4) == [1, 3, 5, 7]
    (letter,) = engine.history("orders.dead", 1)
    assert (letter.headers["offset"], letter.headers["trace"]) == ("5", "t")


def test_a_failing_filter_follows_on_error(engine):
    large = EventFilter(where=lambda message: message.payload["total"] > 1)
    with engine.subscribe("orders", start="earliest", filter=large) as orders:
        with pytest.raises(TypeError) as caught:
            next(orders)
        assert "orders/0@1, seek past it" in caught.value.__notes__[0]
    with engine.subscribe("orders", start="earliest", filter=large, on_error="skip") as orders:
        assert [next(orders).offset for _ in range(2)] == [2, 4]
    assert engine.list_topics() == ["orders"]


def test_the_command_in_the_error_skips_just_that_record(engine, capsys):
    handled = []
    for offset in (1, 3):
        with (
            pytest.raises(CorruptRecord) as caught,
            engine.subscribe("orders", start="earliest", type=Order, group="billing") as orders,
        ):
            handled.extend(message.payload.total for message in orders)
        command = str(caught.value).split("`")[-2]
        assert command == f"aegis group skip billing orders/0@{offset}"
        assert run(["group", "skip", "billing", "orders/0@4"]) == 2
        assert "would be lost too" in capsys.readouterr().err
        assert run(command.split()[1:]) == run(command.split()[1:]) == 0
    with engine.subscribe("orders", type=Order, group="billing") as orders:
        assert [*handled, next(orders).payload.total] == [1, 3, 5]
        assert run(["group", "skip", "billing", "orders/0@4"]) == 1
    assert run(["group", "skip", "billing", "orders/0@5"]) == 1


def test_a_dead_letter_topic_needs_its_choice(engine):
    with pytest.raises(ConfigError, match="dead_letter only applies"):
        engine.subscribe("orders", dead_letter="bad")
