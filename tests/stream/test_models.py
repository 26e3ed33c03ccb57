"""Processors read models by `type=`, keep them in state and repartition topics, and write them."""

import re
import sys
from dataclasses import dataclass, make_dataclass, replace
from datetime import datetime
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

from aegis_cluster import ConfigError, Message
from aegis_cluster.errors import CorruptRecord, ProcessingFailed, UnsupportedPayload
from aegis_cluster.event import AggregateRoot, Event
from aegis_cluster.event.state import packed
from aegis_cluster.stream import Count, StreamProcessor, Sum, events
from aegis_cluster.testing import TopologyTestDriver, simulated
from aegis_cluster.wire.models import named
from aegis_cluster.wire.values import pack, unpack
from tests.places import SimulatedCluster
from tests.shop_models import (
    AS_JSON,
    KINDS,
    MISFIT,
    NAMES_THE_FIELD,
    NOON,
    Line,
    Order,
    Status,
    order,
)


@dataclass
class Total:
    sum: Decimal
    count: int


def payloads(driver, topic):
    return [(message.key, message.payload) for message in driver.read(topic)]


@pytest.mark.parametrize("kind", KINDS)
def test_models_pass_repartitions_windows_and_a_crash(kind):
    processor = StreamProcessor(None, "shop")
    orders = processor.source("orders", "at", type=kind)
    window = orders.key_by("id").window("1h", grace=0)
    window.aggregate({"sum": Sum("total"), "count": Count()}).map(
        lambda fields: Total(**fields)
    ).sink("totals")
    window.reduce(lambda first, _: first).sink("firsts")
    seen = []
    orders.key_by(lambda handle: (handle.status, handle.id)).window("1h", grace=0).aggregate(
        list
    ).peek(seen.append).sink("all")
    driver = TopologyTestDriver(processor, partitions=2)
    driver.pipe("orders", order(kind))
    driver.crash()
    driver.pipe("orders", order(kind, total=Decimal("0.10")))
    driver.advance(NOON.replace(hour=14))
    assert payloads(driver, "totals") == [(AS_JSON["id"], {"sum": "10.00", "count": 2})]
    assert payloads(driver, "firsts") == [(AS_JSON["id"], AS_JSON)]
    assert seen == [[order(kind), order(kind, total=Decimal("0.10"))]]
    assert driver.read("all")[0].key == f'["open","{AS_JSON["id"]}"]'


def test_a_table_of_models_is_joined_and_takes_deletions():
    processor = StreamProcessor(None, "shop")
    lines = processor.table("lines", type=Line, name="lines")
    processor.source("orders", type=Order).join(
        lines, lambda order, line: replace(order, lines=[line])
    ).map_batches(
        lambda rows: {"n": [lines[0].count for lines in rows["lines"]]}, columns="dict"
    ).sink("out")
    driver = TopologyTestDriver(processor)
    driver.pipe("lines", Line("tea", 7), key="a")
    assert driver.query("a", "lines") == {"lines": Line("tea", 7)}
    driver.pipe("orders", order(), key="a")
    driver.pipe("lines", None, key="a")
    driver.pipe("orders", order(), key="a")
    assert payloads(driver, "out") == [("a", {"n": 7})]


@pytest.mark.parametrize("on_error", ["stop", "skip", "dead_letter"])
def test_a_misfit_is_a_failure_of_the_source(on_error, tmp_path):
    async def work(engine):
        for topic in ("orders", "out"):
            await engine.create_topic(topic, partitions=1)
        foreign = (
            b'{"id": "%s", "total": 1.10, "at": "2026-01-01T12:00:00Z"}' % UUID(int=1).hex.encode()
        )
        await engine.publish_many("orders", [order(), Message("k", MISFIT), foreign])
        processor = StreamProcessor(engine, "shop", on_error=on_error, state_dir=tmp_path)
        processor.source("orders", type=Order).key_by("status").to_table().sink("out")
        if on_error == "stop":
            with pytest.raises(ProcessingFailed, match=f"offset 1 of orders/0.*{NAMES_THE_FIELD}"):
                await (await processor.start()).wait()
            return
        async with await processor.start() as running:
            async with engine.subscribe("out", type=Order, start="earliest") as out:
                totals = [str((await anext(out)).payload.total) for _ in range(2)]
            assert (totals, running.totals.skipped) == (["9.90", "1.10"], 1)
            assert list((await running.query(Status.OPEN)).values()) == [
                order(total=Decimal("1.1"), lines=[])
            ]
        if on_error == "dead_letter":
            (letter,) = await engine.history(processor.dead_letter_topic, 5)
            assert (letter.key, letter.payload) == ("k", MISFIT)
            assert re.search(NAMES_THE_FIELD, letter.headers["error"])

    with simulated(nodes=1) as world:
        SimulatedCluster(world).run_with_engine(work)


def test_a_model_that_would_come_back_changed_is_refused():
    loose = make_dataclass("Loose", [("value", Any)])
    assert unpack(pack(loose([1]))) == loose([1])
    twice = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert unpack(pack(order(at=twice))).at.isoformat() == twice.isoformat()
    with pytest.raises(UnsupportedPayload, match=r"Loose\.value is \(1,\), and would come back"):
        pack(loose((1,)))
    with pytest.raises(UnsupportedPayload, match="field `count`"):
        pack(Line("tea", "many"))
    with pytest.raises(UnsupportedPayload, match="is not kept"):
        packed(Line("tea"), "A snapshot")
    with pytest.raises(ConfigError, match="type= with changes or events"):
        StreamProcessor(None, "shop").source(events("order-*"), type=Order)


def test_state_is_read_by_the_next_version_of_its_class(monkeypatch):
    def restart_with(*fields):
        kind = make_dataclass("Basket", fields)
        kind.__module__ = __name__
        monkeypatch.setattr(sys.modules[__name__], "Basket", kind, raising=False)
        monkeypatch.setattr(named, "_KNOWN", {})
        return kind

    stored = pack(restart_with(("size", int))(3))
    basket = restart_with(("size", int), ("owner", str, "nobody"))
    assert unpack(stored) == basket(3, "nobody")
    restart_with(("size", int), ("owner", str))
    with pytest.raises(CorruptRecord, match="field `owner`: it is missing"):
        unpack(stored)
    moved = pack(Total(Decimal(1), 1)).replace(b"test_models", b"some_module")
    assert unpack(moved) == Total(Decimal(1), 1)
    with pytest.raises(CorruptRecord, match="has no class of that name"):
        unpack(stored.replace(b"Basket", b"Bucket"))


def test_an_aggregate_gets_the_same_data_when_it_records_and_when_it_loads():
    class Shop(AggregateRoot):
        def apply(self, event):
            self.got = event.data, event.data_as(Order)

    shop = Shop()
    shop.record(Event("Placed", order()))
    assert shop.got == (AS_JSON, order())
    with pytest.raises(CorruptRecord, match=NAMES_THE_FIELD):
        Event("Placed", MISFIT).data_as(Order)
