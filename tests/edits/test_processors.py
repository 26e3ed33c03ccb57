"""Edits of windows, aggregates, joins, process steps and table sinks do what their plan says."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from aegis_cluster.stream import (
    Avg,
    Collect,
    Count,
    First,
    Hopping,
    Last,
    Max,
    Min,
    Session,
    Sliding,
    Stream,
    StreamProcessor,
    Sum,
    TableSink,
    Tumbling,
    WindowedStream,
)
from aegis_cluster.stream.deployments import functions, table_losses
from aegis_cluster.stream.settings import ProcessorOptions
from tests.edits.rollouts import check_options, options_of, seeds
from tests.edits.streams import SETTINGS, SINK, STEP, check_seed
from tests.planted import assert_found, fails, replacing

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]


@dataclass
class Order:
    customer: str
    store: str
    at: int
    total: int
    tip: int


@dataclass
class Untipped:
    customer: str
    store: str
    at: int
    total: int


def same(value, *_side):
    return value


def scaled(factor):
    return lambda order: order | {"total": order["total"] * factor}


def is_small(order):
    return order["total"] < 2


def is_tipped(order):
    return order.get("tip") == 1


def tallied(step):
    def tally(record, state):
        n, total = state.value or (0, 0)
        state.value = n + 1, total + step * record.value["total"]
        yield {"n": n + 1, "total": state.value[1]}

    return tally


AGGREGATES = [
    {"n": Count(), "total": Sum("total")},
    {"total": Sum("total"), "n": Count()},
    {"n": Count(), "total": Sum("total"), "last": Last("total"), "first": First("total")},
    {"n": Count(), "total": Sum(lambda order: order["total"] * 100)},
    {"n": Count(), "total": Max("total")},
    {"n": Count(), "total": Sum("at")},
    {"n": Count(), "total": Avg("total"), "least": Min("total")},
    Count(),
    Sum("total"),
    Avg("total"),
    Max("total"),
    First("total"),
]
NAMES = [STEP, "other"]
CONVERTERS = [None, same]
CHOICES = {
    "kind": [
        "aggregate", "tumbling", "tumbling", "hopping", "sliding", "session", "reduce", "process",
        "table", "join", "lookup",
    ],
    "StreamProcessor.source.timestamp": [None, "at"],
    "StreamProcessor.source.type": [None, Order, Untipped],
    "Stream.filter.function": [lambda _: True, lambda order: order["total"] > 2],
    "Stream.map.function": [scaled(1), scaled(100)],
    "Stream.flat_map.function": [lambda order: [order], lambda order: [scaled(2)(order)]],
    "Stream.map_batches.function": [list, lambda orders: [*map(scaled(3), orders)]],
    "Stream.branch.conditions": [
        conditions
        for edited in (lambda order: order["total"] == 4, lambda order: order["total"] > 5)
        for conditions in ([edited], [edited, is_tipped], [is_small, edited, is_tipped])
    ],
    "output of the branch": [0, 1, -1],
    "Stream.merge.others": [[], [scaled(2)], [scaled(3)], [scaled(2), scaled(7)], [scaled(2)] * 2],
    "second input of the join": [dict, lambda row: row | {"rate": 9}],
    "Stream.key_by.key": [None, "customer", "store", lambda order: order["store"].lower()],

    "Stream.aggregate.aggregate": AGGREGATES,
    "Stream.aggregate.ttl": [None, "30d", "60d"],
    "Stream.aggregate.name": NAMES,
    "Stream.aggregate.convert": CONVERTERS,
    "Stream.window.size": ["20s", "30s"],
    "Stream.window.grace": [0, "3s"],
    "Tumbling.offset": [0, "5s"],
    "Hopping.every": ["10s", "5s"],
    "WindowedStream.aggregate.aggregate": AGGREGATES,
    "WindowedStream.aggregate.name": NAMES,
    "WindowedStream.aggregate.convert": CONVERTERS,
    "WindowedStream.reduce.combine": [lambda a, b: a + b, max],
    "WindowedStream.reduce.name": NAMES,
    "WindowedStream.reduce.convert": CONVERTERS,
    "Stream.process.function": [tallied(1), tallied(2)],
    "Stream.process.on_timer": [None, same],
    "Stream.process.name": NAMES,
    "Stream.process.convert": CONVERTERS,
    "Stream.to_table.ttl": [None, "30d", "60d"],
    "Stream.to_table.name": NAMES,
    "Stream.to_table.convert": CONVERTERS,
    "Stream.join.function": [
        lambda order, _: order,
        lambda order, row: scaled(row["rate"] if row else 1)(order),
    ],
    "Stream.join.within": ["1d", "2d"],
    "Stream.join.grace": ["1d", "2d"],
    "Stream.join.how": ["inner", "left"],
    "Stream.join.name": ["pairs", "matches"],
    "Stream.join.convert": CONVERTERS,
}  # fmt: skip


def build(app, topic, version):
    timestamp = version["StreamProcessor.source.timestamp"]
    orders = (
        app.source(topic, timestamp, type=version["StreamProcessor.source.type"])
        .map(lambda order: order if isinstance(order, dict) else vars(order))
        .filter(version["Stream.filter.function"])
        .map(version["Stream.map.function"])
        .flat_map(version["Stream.flat_map.function"])
        .map_batches(version["Stream.map_batches.function"])
        .branch(*version["Stream.branch.conditions"])[version["output of the branch"]]
    )
    if others := version["Stream.merge.others"]:
        orders = orders.merge(*map(orders.map, others))
    if key := version["Stream.key_by.key"]:
        orders = orders.key_by(key)

    def options(method, *names):
        return {name: version[f"{method}.{name}"] for name in (*names, "name", "convert")}

    match kind := version["kind"]:
        case "process":
            return orders.process(**options("Stream.process", "function", "on_timer"))
        case "table":
            rows = orders.map(lambda order: {"total": order["total"], "tip": order.get("tip")})
            return rows.to_table(**options("Stream.to_table", "ttl"))
        case "join":
            given = options("Stream.join", "function", "how", "within", "grace")
            orders = orders.join(
                app.source("customers").map(version["second input of the join"]), **given
            )
        case "lookup":
            rows = (
                app.source("customers")
                .map(version["second input of the join"])
                .to_table(name="rows")
            )
            orders = orders.join(rows, **options("Stream.join", "function", "how"))
    if kind in ("aggregate", "join", "lookup"):
        return orders.aggregate(**options("Stream.aggregate", "aggregate", "ttl"))
    size = version["Stream.window.size"]
    if kind == "hopping":
        window = Hopping(size, every=version["Hopping.every"])
    elif kind in ("sliding", "session"):
        window = Sliding(size) if kind == "sliding" else Session(size)
    else:
        window = Tumbling(size, version["Tumbling.offset"])
    grace = version["Stream.window.grace"]
    if kind == "reduce":
        totals = orders.map(lambda order: order["total"]).window(window, grace)
        return totals.reduce(**options("WindowedStream.reduce", "combine"))
    windows = orders.window(window, grace)
    return windows.aggregate(**options("WindowedStream.aggregate", "aggregate"))


@seeds(12)
def test_an_edit_does_what_its_plan_says(tmp_path, seed):
    check_seed(tmp_path, seed, CHOICES, build)


EDITED_ALONE = sorted(CHOICES.keys() - {"kind"})


@pytest.mark.parametrize("option", EDITED_ALONE)
@pytest.mark.parametrize(
    "round_", [0, *(pytest.param(n, marks=pytest.mark.release) for n in range(1, 8))]
)
def test_each_option_is_edited_alone(tmp_path, option, round_):
    check_seed(tmp_path, 100 * round_ + EDITED_ALONE.index(option), CHOICES, build, edits=option)


def reason(text, *options):
    return dict.fromkeys(options, text)


STATELESS = "filter", "map", "flat_map", "peek", "key_by", "branch", "map_batches", "merge"
WITHOUT_EFFECT = {
    **reason(
        "It changes how workers run, and not what stored state means.",
        *(f"ProcessorOptions.{name}" for name in (
            "on_error", "dead_letter", "commit_interval", "idle_timeout", "close_after_idle",
            "stall_timeout", "standby_replicas", "state_dir", "max_ahead", "view_memory",
            "view_freshness",
        )),
        "Stream.map.processes",
    ),
    **reason(
        "It is part of the source's fingerprint, as StreamProcessor.source.timestamp is.",
        "StreamProcessor.source.unit", "StreamProcessor.source.zone",
    ),
    **reason(
        "The name of a step without state only appears in messages.",
        "StreamProcessor.source.name", *(f"Stream.{method}.name" for method in STATELESS),
    ),
    **reason(
        "It changes the arguments of a function, and so needs an edit of that.",
        *(f"Stream.{name}.with_record" for name in STATELESS[:-2]),
        "Stream.map.with_key", "Stream.peek.with_key", "Stream.map_batches.columns",
        "Stream.sink.with_key", "Stream.sink.with_record",
    ),
    **reason(
        "Which topics feed which steps and sinks is drawn in tests/stream/test_edits.py.",
        "StreamProcessor.source.topics", "Stream.join.other",
        "Stream.sink.target", "Stream.sink.name",
    ),
    **reason(
        "It is part of a window's description, whose edit is drawn as Stream.window.size.",
        "Tumbling.size", "Tumbling.zone", "Hopping.size", "Sliding.size", "Session.gap",
    ),
    **reason(
        "It is part of an aggregate's form or fingerprint, whose edit is drawn.",
        "First.by", "First.order_by", "Collect.by", "Collect.order_by",
    ),
    **reason(
        "It limits later records, and leaves stored ones as they are.",
        "Stream.window.limit", "Stream.join.limit", "Collect.limit", "Stream.join.load_first",
        "Stream.join.wait",
    ),
    **reason(
        "It only adds an output, or changes what later results look like.",
        "Stream.peek.function", "Stream.sink.headers", "WindowedStream.aggregate.late",
        "WindowedStream.aggregate.early", "WindowedStream.aggregate.every",
        "WindowedStream.reduce.late",
    ),
    **reason(
        "It describes the table, against which each start or write checks it.",
        "TableSink.key", "TableSink.value", "TableSink.columns", "TableSink.migrate",
    ),
    "TableSink.schema": "It is part of the address, whose edit is drawn as TableSink.database.",
}  # fmt: skip


def test_every_option_is_drawn_or_has_no_effect_on_state():
    methods = [
        method
        for owner in (Stream, WindowedStream)
        for name, method in vars(owner).items()
        if callable(method) and not name.startswith("_")
    ]
    windows = Tumbling, Hopping, Sliding, Session
    owners = ProcessorOptions, StreamProcessor.source, TableSink, First, Collect, *windows, *methods
    drawn = (CHOICES | SETTINGS | SINK).keys() - {
        "kind",
        "output of the branch",
        "second input of the join",
    }
    check_options(options_of(*owners), drawn=drawn, without_effect=WITHOUT_EFFECT)


@pytest.mark.mistakes
def test_an_edit_that_is_not_noticed_is_found(tmp_path_factory):
    def run(seed):
        check_seed(
            tmp_path_factory.mktemp("run"), seed, CHOICES, build, edits="Stream.map.function"
        )

    assert_found(replacing(functions, "differ", lambda *_: False), fails(run), seeds=range(3))


@pytest.mark.mistakes
def test_a_loss_that_is_not_noticed_is_found(tmp_path_factory):
    def run(seed):
        check_seed(
            tmp_path_factory.mktemp("run"),
            seed,
            CHOICES,
            build,
            resets_after_expiry=True,
            edits="Stream.aggregate.name",
        )

    assert_found(
        replacing(table_losses, "incomplete_sinks", lambda *_: {}), fails(run), seeds=range(12)
    )
