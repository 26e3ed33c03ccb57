"""Live tables follow the catalogs of their feeds: names, parts, keys and types."""

from __future__ import annotations

import json
from contextlib import nullcontext
from decimal import Decimal
from functools import reduce
from random import Random

import pytest

from aegis_cluster import Message
from aegis_cluster.cdc.values import decode_row, with_exact_json
from aegis_cluster.errors import ProcessingFailed
from aegis_cluster.schemas.catalog import (
    IS_VIEW,
    MYSQL,
    POSTGRES,
    Catalog,
    CatalogTable,
    Column,
    Reference,
    may_be_indirect,
)
from aegis_cluster.stream import Avg, Count, Max, Min, StreamProcessor, Sum, changes
from aegis_cluster.stream.common.declared import text_types, with_types
from aegis_cluster.stream.tables import base
from aegis_cluster.stream.tables.captured import CapturedStep, TableReadPlan
from aegis_cluster.stream.tables.planner import with_repartitions
from aegis_cluster.stream.tables.shapes import Shapes
from aegis_cluster.stream.topology import Topology
from aegis_cluster.testing import TopologyTestDriver
from aegis_cluster.wire.feed_writers import CatalogNote, catalog_note
from tests.planted import assert_found, fails, replacing


def table(name, key="id", *, by=None, schema="public", parents=(), columns=None, **more):
    """by: the key of its records. columns: their types, by name."""
    described = tuple(
        Column(column, "enum", kind) if type(kind) is tuple else Column(column, kind)
        for column, kind in (columns or {"id": "integer", "number": "integer"}).items()
    )
    keys = tuple(key.split()), tuple((key if by is None else by).split())
    return CatalogTable(
        schema, name, described, *keys, tuple(f"public.{p}" for p in parents), **more
    )


def adopt(driver, *tables, connector=POSTGRES, since=0, **more):
    """Give the driver's tasks a catalog, as a worker does."""
    catalog, task = Catalog(connector, tables, **more), driver._tasks["shop", 0]
    found = Shapes(driver._topology, {"shop": catalog}, {}).tables
    readings = {
        n: TableReadPlan.of(catalog, table) if table else TableReadPlan()
        for n, table in found.items()
    }
    driver._drive(task.adopt(catalog, readings, since))
    driver._drive(task.settle())
    driver._collect(task)


def change(part, by, row, op="update"):
    key = json.dumps({by: row[by]}) if row else None
    halves = {"before": {by: row[by]}} if op == "delete" else {"after": row and dict(row)}
    return Message(key, {"table": f"public.{part}", "op": op, **halves})


def rows_of(app, name="t"):
    shown = {}
    app.table(changes("shop", name)).sink(shown.__setitem__, with_key=True)
    return shown


def test_a_table_without_a_view_stays_current_during_an_erasure():
    app = StreamProcessor(None, "app")
    shown, driver = rows_of(app), TopologyTestDriver(app)
    adopt(driver, table("t"))
    driver.pipe_many("shop", [change("t", "id", {"id": 1, "number": 1}, "insert")])
    adopt(driver, table("t"), since=1_000, erasure=(1,))
    driver.pipe_many("shop", [change("t", "id", {"id": 1, "number": 2})])
    assert shown == {1: {"id": 1, "number": 2}}


# ---- parts and keys


def follow_a_family(seed):
    """Heirs come and go, keys move between rows, and the primary key changes."""
    rng, app = Random(seed), StreamProcessor(None, "app")
    shown, driver = rows_of(app), TopologyTestDriver(app)
    by = {name: rng.choice(("id", "number")) for name in ("t", "a", "b")}
    rows, heirs, key = {name: [] for name in by}, set(), by["t"]

    def migrate():
        parents = {name: ["t"] * (name in heirs) for name in by}
        adopt(driver, *(table(name, key, by=by[name], parents=parents[name]) for name in by))

    def free(column):
        return rng.choice(
            sorted({*range(30)} - {r[column] for values in rows.values() for r in values})
        )

    def write():
        part = rng.choice([*by])
        if rng.random() < 0.05:
            rows[part].clear()
            return [change(part, None, None, "truncate")]
        if len(rows[part]) < 2 + rng.randrange(5):
            rows[part].append({"id": free("id"), "number": free("number")})
            return [change(part, by[part], rows[part][-1], "insert")]
        first, other = rng.sample(rows[part], 2)
        column = "id" if by[part] == "number" else "number"
        if rng.random() < 0.4:  # both have the same value in between
            first[column], other[column] = other[column], first[column]
            return [change(part, by[part], first), change(part, by[part], other)]
        rows[part].remove(first)
        return [change(part, by[part], first, "delete")]

    migrate()
    for _ in range(30):
        batch = []
        if rng.random() < 0.3:
            heirs ^= {heir := rng.choice("ab")}
            key = rng.choice((key, "id", "number"))
            migrate()
            batch = [change(heir, by[heir], row, "insert") for row in rows[heir]]
        driver.pipe_many("shop", batch + [change for _ in range(3) for change in write()])
        if rng.random() < 0.2:
            driver.crash()
        wanted = {row[key]: row for part in ("t", *heirs) for row in rows[part]}
        assert {key: row for key, row in shown.items() if row} == wanted, seed


def test_a_table_has_the_rows_of_its_parts_by_its_primary_key(monkeypatch):
    monkeypatch.setattr(base, "STREAM_PAGE_ROWS", 3)
    for seed in range(20):
        follow_a_family(seed)


def test_that_comparison_finds_rows_that_stay_after_a_detach():
    async def forget(*_):
        pass

    is_found = fails(follow_a_family, AssertionError, ProcessingFailed)
    assert_found(replacing(CapturedStep, "_empty", forget), is_found, seeds=range(5))


def test_two_heirs_with_one_key_stop_the_processor():
    app = StreamProcessor(None, "app")
    shown, driver = rows_of(app), TopologyTestDriver(app)
    adopt(driver, table("t"), table("a", parents=["t"]))
    driver.pipe_many("shop", [change("a", "id", {"id": 1, "number": 1, "own": 7})])
    assert shown == {1: {"id": 1, "number": 1}}
    with pytest.raises(ProcessingFailed, match=r"row in public\.t whose key 1 "):
        driver.pipe_many("shop", [change("t", "id", {"id": 1, "number": 2})])


def test_the_first_catalog_gives_stored_rows_their_primary_key_and_new_columns():
    app = StreamProcessor(None, "app")
    shown, driver = rows_of(app), TopologyTestDriver(app)
    driver.pipe_many("shop", [change("t", "number", {"id": n, "number": 3 - n}) for n in (1, 2)])
    assert shown[1]["id"] == 2
    adopt(
        driver, table("t", by="number", columns=dict.fromkeys(("id", "number", "new"), "integer"))
    )
    assert shown == {n: {"id": n, "number": 3 - n, "new": None} for n in (1, 2)}


def test_partitions_that_have_passed_without_a_catalog_are_read_again():
    app = StreamProcessor(None, "app")
    _, driver = rows_of(app), TopologyTestDriver(app)
    driver.pipe_many("shop", [change("a", "id", {"id": 1})])
    driver.crash()
    adopt(driver, table("t", is_partitioned=True), table("a", parents=["t"]))
    assert driver._tasks["shop", 0].rebuild.progress.load.steps == ["shop.t"]


# ---- what is refused

SHOP = Catalog(POSTGRES, (
    table("users", columns={"id": "integer", "number": "integer", "mail": "text"}),
    table("prices", "sku region", columns={"region": "text", "sku": "integer"}),
    table("pairs", "b a", columns={"a": "integer", "b": "integer"}),
    table("codes", "code", columns={"code": "character(5)"}),
    table("items", columns={
        **dict.fromkeys(("id", "sku", "buyer", "number", "a", "b"), "bigint"),
        "region": "text", "mail": "character varying(9)", "code": "character(5)",
    }, references=(Reference(("buyer",), "public.users", ("number",)),)),
    table("twice"), table("twice", schema="old"),
    table("once"), table("once", schema="old", obstacle="is excluded"),
    table("report", "", obstacle=IS_VIEW), table("log", ""), table("indexed", by="number"),
    table("payments", is_partitioned=True),
    table("far", parents=["payments"], obstacle="is foreign"),
))  # fmt: skip


def joining(other, on, change=lambda rows: rows):
    return lambda read: change(read("items")).join(read(other), dict.__or__, on=on)


@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize(
    ("build", "refusal", "warning"),
    [
        (lambda read: read("userz"), "did you mean 'users'? There are: codes, far, indexed", ""),
        (lambda read: read("userz", missing_ok=True).group_by("x").aggregate(Count()), "", ""),
        (lambda read: read("twice"), "is both public.twice and old.twice", ""),
        (lambda read: [read("old.twice"), read("once")], "", ""),
        (lambda read: read("report"), "is a view", ""),
        (lambda read: read("log"), "has no primary key", ""),
        (lambda read: read("payments"), "has rows in public.far, which is foreign", ""),
        (lambda read: read("users").group_by("male").aggregate(Count()), "are: id, mail, n", ""),
        (lambda read: read("users").filter(bool).group_by("id").aggregate(Sum("x")), "'x'", ""),
        (lambda read: read("users").map(dict).group_by("x").aggregate(Sum("y")), "", ""),
        (lambda read: read("users", missing_ok=True).group_by("x").aggregate(Count()), "", ""),
        (
            lambda read: (
                read("users").group_by("mail").aggregate({"n": Count()})
                .group_by("mail", "n").aggregate(Max("id"))
            ),
            "reads 'id', which its rows do not have; there are: n.", "",
        ),
        (joining("users", "user"), "reads 'user'", ""),
        (joining("users", "sku"), "", ""),
        (joining("prices", ["sku", "region"]), "", ""),
        (joining("prices", ["region", "sku"]), "Write on=['sku', 'region']", ""),
        (joining("prices", "sku"), "(sku integer, region text) of public.prices, which has", ""),
        (joining("prices", None), "another number of columns", ""),
        (joining("prices", lambda row: (row["sku"], row["region"])), "", ""),
        (joining("users", ["id", "sku"]), "another number of columns", ""),
        (joining("users", "mail"), "no character varying(9) equals a integer", ""),
        (joining("users", "buyer"), "its foreign key refers to (number)", ""),
        (joining("users", "number"), "", "not with its column number"),
        (joining("pairs", ["a", "b"]), "", "Write on=['b', 'a']"),
        (joining("codes", "mail"), "character(5) end in spaces", ""),
        (joining("codes", "code"), "", ""),
        (joining("codes", "mail", lambda rows: rows.map(dict)), "", "Unless a function changes"),
    ],
)  # fmt: skip
def test_mistakes_are_named(build, refusal, warning, partitions):
    app, counts = StreamProcessor(None, "app"), {"shop": partitions}
    build(lambda name, **options: app.table(changes("shop", name), **options))
    shapes = Shapes(with_repartitions(app.topology, counts), {"shop": SHOP}, counts)
    refusals = [refusal.text for refusal in shapes.refusals]
    for texts, wanted in ((refusals, refusal), (shapes.warnings, warning)):
        assert [wanted in text for text in texts] == [True] * bool(wanted), texts


def test_the_writer_of_a_feed_reports_which_tables_need_the_catalog():
    note = CatalogNote(SHOP.digest, 7, SHOP.indirect)
    assert catalog_note(f"name=3{note}~1.2@3.4.5") == note
    for needs_key, names in [(True, {"payments", "indexed"}), (False, {"payments"})]:
        found = (
            table
            for table in SHOP.tables
            if may_be_indirect(table.full_name, note.indirect, needs_key=needs_key)
        )
        assert {entry.name for entry in found} == names
    assert not Catalog(POSTGRES, SHOP.tables[:5]).indirect


def test_a_replica_identity_needs_one_partition():
    app = StreamProcessor(None, "app")
    app.table(changes("shop", "indexed"))
    assert not Shapes(app.topology, {"shop": SHOP}, {"shop": 1}).refusals
    (refusal,) = Shapes(app.topology, {"shop": SHOP}, {"shop": 2}).refusals
    assert "sends changes by (number), and not by the key (id)" in refusal.text


@pytest.mark.parametrize(
    ("key", "foreign_key", "failure"),
    [
        (1, "1", "keys of another type"),
        (1, (1, 2), "keys of another type"),
        (0.5, Decimal("0.5"), "keys of another type"),
        ("ab ", "ab", "only in spaces"),
        ("ab", "ab ", "only in spaces"),
        ("ab ", "c", None),
        (1, "n/a", None),
        (1, 2.5, None),
        (1, 2, None),
    ],
)
def test_a_foreign_key_fails_if_only_its_form_keeps_it_from_matching(key, foreign_key, failure):
    app = StreamProcessor(None, "app")
    rows = app.table(changes("shop", "t"))
    rows.join(rows, lambda _, other: [other], on=lambda _: foreign_key, how="left").sink("out")
    driver = TopologyTestDriver(app)
    with pytest.raises(ProcessingFailed, match=failure) if failure else nullcontext():
        driver.pipe_many("shop", [change("t", "id", {"id": key})])
        assert [message.payload for message in driver.read("out")] == [[None]]


# ---- types


@pytest.mark.parametrize(
    ("connector", "kind", "ordered"),
    [
        (POSTGRES, "interval", ["-1 days +02:00:00", "23:00:00", "9 days", "10 days", "1 mon"]),
        (POSTGRES, "interval day to second(3)", ["-infinity", "9 days", "10 days", "infinity"]),
        (POSTGRES, ("low", "high", "extreme"), ["low", "high", "extreme"]),
        (POSTGRES, "date", ["-infinity", "0044-03-15 BC", "12000-01-01", "infinity"]),
        (POSTGRES, "money", ["-$20.00", "$9.50", "$1,000.00"]),
        (POSTGRES, "inet", ["9.0.0.1", "10.0.0.0/8", "10.0.0.1", "::1"]),
        (POSTGRES, "time with time zone", ["12:00:00+05", "09:00:00+00"]),
        (POSTGRES, "interval[]", [["9 days"], ["9 days", "1 day"], ["10 days"]]),
        (MYSQL, "time(3)", ["-10:00:00", "-09:00:00", "23:00:00.5", "100:00:00"]),
        (MYSQL, ("low", "high"), ["high", "low"]),
    ],
)
def test_extremes_have_the_order_of_the_database_after_joins_and_in_streams(
    connector, kind, ordered
):
    app, shown = StreamProcessor(None, "app"), []
    rows, both = app.table(changes("shop", "t")), {"low": Min("x"), "high": Max("x")}
    joined = rows.join(rows, lambda row, _: {"x": row["v"]})
    joined.group_by(lambda _: 0).aggregate(both).sink(shown.append)
    joined.changes.key_by(lambda _: 0).aggregate(both).sink("stream")
    driver = TopologyTestDriver(app)
    adopt(driver, table("t", columns={"id": "integer", "v": kind}), connector=connector)
    for number, value in enumerate([*ordered[1:], ordered[0]]):
        driver.pipe_many("shop", [change("t", "id", {"id": number, "v": value})])
        driver.crash()
    assert (
        shown[-1] == driver.read("stream")[-1].payload == {"low": ordered[0], "high": ordered[-1]}
    )


def test_a_new_member_of_an_enum_moves_the_others():
    app, shown = StreamProcessor(None, "app"), []
    app.table(changes("shop", "t")).group_by(lambda _: 0).aggregate(Max("v")).sink(shown.append)
    driver = TopologyTestDriver(app)
    for number, members in enumerate([("z",), ("a", "z"), ("a", "b", "z")]):
        adopt(driver, table("t", columns={"id": "integer", "v": members}))
        driver.pipe_many("shop", [change("t", "id", {"id": number, "v": "zab"[number]})])
    assert {*shown} == {"z"}


@pytest.mark.parametrize(
    ("intervals", "total", "mean"),
    [
        (["9 days", "23:00:00", "23:00:00"], "9 days 46:00:00", "3 days 15:20:00"),
        (["1 year 1 mon", "-1 days -00:00:00.5"], "1 year 1 mon -1 days -00:00:00.5",
         "6 mons 15 days -12:00:00.25"),
        (["-1 mons +01:00:00", "1 mon -01:00:00"], "00:00:00", "00:00:00"),
    ],
)  # fmt: skip
def test_intervals_add_up_as_in_postgresql(intervals, total, mean):
    types = text_types(POSTGRES, [Column("v", "interval")])
    rows = [with_types({"v": text}, types) for text in intervals]
    for aggregate, expected in ((Sum("v"), total), (Avg("v"), mean)):
        assert aggregate.result(reduce(aggregate.add, rows, aggregate.initial())) == expected


def test_long_numbers_in_documents_keep_their_digits():
    after = {"v": '{"a": 0.1, "b": [0.12345678901234567890123, 1e999]}'}
    wanted = {"a": 0.1, "b": [Decimal("0.12345678901234567890123"), Decimal("1e999")]}
    assert decode_row(after, with_exact_json({"v": "json"})) == {"v": wanted}


# ---- planning


class Counted(tuple):
    """Nodes that count how often one is read."""

    reads = 0

    def __getitem__(self, index):
        Counted.reads += 1
        return super().__getitem__(index)

    def __iter__(self):
        Counted.reads += len(self)
        return super().__iter__()


def test_the_work_of_planning_grows_as_the_topology_does(monkeypatch):
    def counted(topology):
        object.__setattr__(topology, "nodes", Counted(topology.nodes))
        original(topology)

    def reads(levels):
        app = StreamProcessor(None, "app")
        rows = app.table(changes("shop", "t"))
        for _ in range(levels):  # each doubles the number of paths
            rows = rows.join(rows.group_by("a").aggregate(Count()), dict.__or__, on="a")
        app.source(changes("other")).join(rows, dict.__or__).sink("out")
        Counted.reads = 0
        driver = TopologyTestDriver(app, partitions=2)
        return Counted.reads / len(driver._topology.nodes)

    original = Topology.__post_init__
    monkeypatch.setattr(Topology, "__post_init__", counted)
    assert reads(16) < 1.5 * reads(3)
