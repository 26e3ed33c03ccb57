"""The table of types: in headers, keys, encrypted events, tables, sums, sinks and feeds."""

import asyncio
import json
import sqlite3
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_cluster.cdc import UNCHANGED
from aegis_cluster.event import AggregateRoot, Event, SubjectKeys
from aegis_cluster.event.codec import from_record, to_rows
from aegis_cluster.stream import Avg, DatabaseSink, StreamProcessor, Sum
from aegis_cluster.testing import TopologyTestDriver
from aegis_cluster.wire.declared import FeedColumn, of_change
from aegis_cluster.wire.payload import (
    IS_JSON,
    TYPES_HEADER,
    decode_payload,
    encode_key,
    encode_payload,
    encode_payloads,
)
from aegis_cluster.wire.records import Record
from aegis_cluster.wire.types import TYPES, text_of
from tests.shop_models import of_pydantic
from tests.wire.samples import FIXED

PRICE, DAY = Decimal("9.90"), date(2026, 1, 1)
VALUES = [
    PRICE, UUID(int=1), datetime(2026, 1, 1, 12, tzinfo=UTC), DAY, time(12), timedelta(1, 30),
    b"hi",
]  # fmt: skip
MIXED = st.recursive(
    st.sampled_from([*VALUES, *map(text_of, VALUES), UNCHANGED, None, 1]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("0a"), inner),
    max_leaves=8,
)


@FIXED
@given(st.lists(MIXED, max_size=3))
def test_values_and_their_texts_stay_apart_in_any_mixture(value):
    data, headers = encode_payload(value)
    assert json.loads(data) == json.loads(json.dumps(value, default=text_of))
    assert repr(decode_payload(data, headers)) == repr(value)


def test_the_manual_has_the_table():
    page = (Path(__file__).parents[3] / "docs/guides/serialization.md").read_text()
    for row, value in zip(TYPES.values(), VALUES, strict=False):
        assert f'| `{row.kind.__name__}` | `{row.name}` | `"{text_of(value)}"`' in page


def test_a_long_list_has_a_short_header_and_a_batch_only_a_true_one():
    _, headers = encode_payload([{"a": PRICE}, {"a": None}, {"b": "x"}] * 100)
    assert headers == [(TYPES_HEADER, b'{"values":[{"a":"decimal"}]}'), IS_JSON]
    assert encode_payloads([{"a": PRICE}, {"a": "9.90"}]) is None


def test_a_header_of_another_message_changes_nothing():
    data, (types, _) = encode_payload({"a": PRICE})
    assert decode_payload(data, [IS_JSON, types]) == {"a": "9.90"}
    assert decode_payload(b'{"a":"tea"}', [types, IS_JSON]) == {"a": "tea"}
    for junk in (None, b"{", b"[]", b'{"values":{"a":7}}', b'{"values":[[]]}', b"[" * 9999):
        assert decode_payload(data, [(TYPES_HEADER, junk), IS_JSON]) == {"a": "9.90"}


def test_an_event_keeps_its_class_and_hides_the_keys_of_encrypted_data(tmp_path):
    class Shop(AggregateRoot):
        def apply(self, event):
            pass

    paid, refunded = (of_pydantic(name, [("total", Decimal)]) for name in ("Paid", "Refunded"))
    keys, shop = SubjectKeys(tmp_path / "keys"), Shop()
    shop.record(Event("Noted", {"ann@example.org": PRICE}, subject="ann"))
    shop.record(Event("Paid", refunded(total=PRICE), subject="ann"))
    rows = to_rows("s", shop.recorded, keys)
    assert "example" not in repr(rows)
    first, second = (from_record("s", 0, 0, Record(0, *row), keys) for row in rows)
    assert first.data == {"ann@example.org": PRICE}
    assert second.data_as(paid | refunded) == refunded(total=PRICE)


def results(steps, *values):
    app = StreamProcessor(None, "app")
    steps(app.source("in")).sink("out")
    driver = TopologyTestDriver(app)
    for value in values:
        driver.pipe("in", value, key="k")
        driver.crash()
    return driver.read("out")


def test_a_key_is_the_same_text_for_a_publisher_and_a_sink():
    sent = results(lambda rows: rows.key_by(lambda value: value), *VALUES)
    # Equal numbers are one key, so a decimal loses its last zeros.
    keys = [value.normalize() if isinstance(value, Decimal) else value for value in VALUES]
    assert [encode_key(message.key) for message in sent] == list(map(encode_key, keys))
    (pair,) = results(lambda rows: rows.key_by(tuple), [DAY, PRICE])
    assert pair.key == '["2026-01-01","9.9"]'


def test_decimals_and_durations_are_added_exactly():
    total = results(lambda rows: rows.aggregate(Sum()), Decimal(10**30), PRICE, 1)[-1]
    assert total.payload == Decimal(f"{10**30 + 10}.90")
    mean = results(lambda rows: rows.aggregate(Avg()), timedelta(1), timedelta(3))[-1]
    assert mean.payload == timedelta(2)


def test_a_table_keeps_unchanged_values_and_a_database_gets_no_placeholder(request):
    changes = [{"after": {"views": n, "body": body}} for n, body in enumerate(["long", UNCHANGED])]
    last = results(lambda rows: rows.key_by(len).to_table(), *changes)[-1]
    assert last.payload == {"after": {"views": 1, "body": "long"}}

    def connect():
        database = sqlite3.connect(":memory:", check_same_thread=False)
        request.addfinalizer(database.close)
        return database.execute("CREATE TABLE t (a)").connection

    sink = DatabaseSink(connect, "INSERT INTO t VALUES (:a)", None)
    ((row, error),) = asyncio.run(sink.write([{"a": PRICE}, {"a": UNCHANGED}])).items()
    assert (row, "REPLICA IDENTITY FULL" in str(error)) == (1, True)


@pytest.mark.parametrize(
    ("connector", "declared", "column"),
    [
        ("postgresql", "numeric(10,2)[]", FeedColumn("decimal", (10, 2), 1)),
        ("postgresql", "timestamp(3) with time zone", FeedColumn("timestamptz")),
        ("postgresql", "bit(3)", None),
        ("mysql", "int(11) unsigned", FeedColumn("integer")),
        ("mysql", "time(0)", None),
    ],
)
def test_a_feed_declares_the_type_of_a_null(connector, declared, column):
    change = {"source": {"connector": connector}, "after": {"a": None}, "declared": {"a": declared}}
    assert of_change(change).get("a") == column
