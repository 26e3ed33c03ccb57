"""Edits of live tables do what their plan says."""

from __future__ import annotations

import pytest

from aegis_cluster.stream import Count, GroupedTable, Last, Max, StreamProcessor, Sum, Table
from aegis_cluster.stream.deployments import functions
from tests.edits.rollouts import check_options, options_of, seeds
from tests.edits.streams import STEP, check_seed
from tests.planted import assert_found, fails, replacing

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]

CHOICES = {
    "kind": ["rows", "groups", "groups", "join"],
    "StreamProcessor.table.timestamp": [None, "at"],
    "StreamProcessor.table.type": [None, dict],
    "StreamProcessor.table.ttl": [None, "30d", "60d"],
    "StreamProcessor.table.name": ["rows", "rates"],
    "StreamProcessor.table.convert": [None, dict],
    "Stream.map.function": [dict, lambda order: order | {"total": order["total"] + 1}],
    "Table.filter.function": [lambda _: True, lambda order: order["total"] > 2],
    "Table.filter.name": [None, "large"],
    "Table.map.function": [dict, lambda order: order | {"total": order["total"] * 100}],
    "Table.map.name": [None, "cents"],
    "Table.group_by.by": [lambda order: order["customer"], lambda order: order["store"]],
    "Table.join.function": [
        lambda order, _: order,
        lambda order, row: order | {"total": order["total"] * row["rate"]},
    ],
    "Table.join.on": ["customer", "store"],
    "Table.join.how": ["inner", "left"],
    "Table.join.name": ["pairs", "matches"],
    "GroupedTable.aggregate.aggregate": [
        {"n": Count(), "total": Sum("total")},
        {"n": Count(), "total": Sum(lambda order: 2 * order["total"])},
        {"n": Count(), "total": Max("total")},
        {"n": Count(), "total": Sum("total"), "last": Last("total", order_by="at")},
    ],
    "GroupedTable.aggregate.name": [STEP, "other"],
}


def build(app, topic, version):
    def options(method, *names):
        return {name: version[f"{method}.{name}"] for name in (*names, "name")}

    orders = app.source(topic).key_by(lambda order: str(order["at"]))
    table = (
        orders.map(version["Stream.map.function"])
        .to_table(name="orders")
        .filter(**options("Table.filter", "function"))
        .map(**options("Table.map", "function"))
    )
    if version["kind"] == "rows":
        return table.map(lambda order: {"n": 1, "total": order["total"]})
    if version["kind"] == "join":
        given = options("StreamProcessor.table", "timestamp", "type", "ttl", "convert")
        rates = app.table("customers", **given)
        table = table.join(rates, **options("Table.join", "function", "on", "how"))
    groups = table.group_by(version["Table.group_by.by"])
    return groups.aggregate(**options("GroupedTable.aggregate", "aggregate"))


@seeds(6)
def test_an_edit_does_what_its_plan_says(tmp_path, seed):
    check_seed(tmp_path, seed, CHOICES, build)


def test_every_option_is_drawn_or_has_no_effect_on_state():
    methods = [
        method
        for owner in (Table, GroupedTable)
        for name, method in vars(owner).items()
        if callable(method) and not name.startswith("_")
    ]
    arguments = "It changes the arguments of a function, and so needs an edit of that."
    structure = "Other inputs and sinks are drawn in tests/stream/tables/test_rebuilds.py."
    without_effect = {
        **{f"Table.{name}.with_key": arguments for name in ("filter", "map", "group_by", "sink")},
        "Table.sink.with_record": arguments,
        "Table.sink.headers": "It changes what later results look like.",
        "Table.sink.target": "The options of a TableSink are drawn.",
        "Table.sink.name": structure,
        "Table.join.other": structure,
        "StreamProcessor.table.topic": structure,
        **{
            f"StreamProcessor.table.{name}": "It belongs to the timestamp."
            for name in ("unit", "zone")
        },
        "StreamProcessor.table.missing_ok": "It only permits a start.",
    }
    drawn = CHOICES.keys() - {"kind", "Stream.map.function"}
    options = options_of(StreamProcessor.table, *methods)
    check_options(options, drawn=drawn, without_effect=without_effect)


@pytest.mark.mistakes
def test_an_edit_that_is_not_noticed_is_found(tmp_path_factory):
    def run(seed):
        check_seed(tmp_path_factory.mktemp("run"), seed, CHOICES, build, edits="Table.map.function")

    assert_found(replacing(functions, "differ", lambda *_: False), fails(run), seeds=range(3))
