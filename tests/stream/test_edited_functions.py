"""An edited function is noticed, state is converted once, and waiting records get the new code."""

from __future__ import annotations

import asyncio
import os
import re
import sqlite3
from ast import literal_eval
from contextlib import closing, suppress
from functools import partial

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import ConfigError, ProcessingFailed, TopologyChanged
from aegis_cluster.stream import Avg, Count, Max, Session, Sum, TableSink, skip_failure
from aegis_cluster.stream.runtime import converted_rows, membership, shared_time
from tests.stream.deploying import advised, opened_shop

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]
both_layouts = pytest.mark.parametrize("rekeyed", [True, False])


@pytest.fixture
def shop(tmp_path):
    with opened_shop(tmp_path) as shop:
        shop.order(10, second=1)
        yield shop


def euros(order):
    return order["total"]


def cents(order):
    return order["total"] * 100


def hundredfold(total):
    return total * 100


def totals(shop, unit, *, rekeyed=False, convert=None, **settings):
    orders = shop.app(**settings).source("orders")
    orders = orders.key_by("customer") if rekeyed else orders
    return orders.map(unit).aggregate(Sum(), name="sum", convert=convert).sink("out")


def total(shop, *arguments, **options):
    return shop.process(totals(shop, *arguments, **options))["sum"]["ann"]


def planned(shop, app):
    (planner,) = app._planners()
    return shop.run(planner.plan(shop.engine))


@both_layouts
@pytest.mark.parametrize("how", [{"revision": 1}, {"on_edit": "rebuild"}])
def test_an_edit_whose_results_would_be_sent_twice_is_refused(shop, rekeyed, how):
    shop.order(10)
    total(shop, euros, rekeyed=rekeyed)
    shop.refusal(totals(shop, cents, rekeyed=rekeyed), "topic out would get its results twice")
    plan = planned(shop, totals(shop, cents, rekeyed=rekeyed, **how))
    assert (plan.outcome, plan.reread, plan.warnings) == ("recomputed", 2, ())
    assert total(shop, cents, rekeyed=rekeyed, **how) == 2000
    assert planned(shop, totals(shop, cents, rekeyed=rekeyed, **how)).outcome == "kept"


def test_steps_without_effect_keep_the_state(shop):
    total(shop, euros)
    app = shop.app()
    orders = app.source("orders").peek(repr).map(euros, name="euros")
    orders.aggregate(Sum(), name="sum").map(str).sink("out")
    plan = planned(shop, app)
    assert (plan.outcome, plan.warnings) == ("kept", ())


@pytest.mark.parametrize("is_printed", [True, False])
def test_an_exemption_holds_for_one_edit(shop, is_printed):
    total(shop, euros)
    shop.expire("orders")
    keep = literal_eval(
        re.findall("keep=({.*?})", shop.refusal(totals(shop, cents, revision=1), "deleted"))[0]
    )
    keep = keep if is_printed else ["sum"]
    for _ in range(2):
        assert total(shop, cents, revision=1, keep=keep) == 10
    shop.refusal(totals(shop, cents, revision=2, keep=keep), "are deleted")
    error = shop.refusal(totals(shop, len, revision=1, keep=keep), "computed by other code")
    assert total(shop, len, revision=1, keep=advised(error)["keep"]) == 10


def test_a_higher_revision_computes_what_no_fingerprint_shows(shop, monkeypatch):
    def by_rate(order):
        return order["total"] * int(os.environ["RATE"])

    for revision, rate in enumerate((1, 100)):
        monkeypatch.setenv("RATE", str(rate))
        assert total(shop, by_rate, revision=revision) == 10 * rate


def reported(shop, unit, sink=None, **settings):
    sums = shop.app(**settings).source("orders").aggregate(Sum(unit), name="sum")
    return sums.sink(sink or TableSink(str(shop.directory / "report.db"), "sums"))


@pytest.mark.parametrize("sink", [None, "last"])
def test_an_edit_is_computed_again_where_results_are_replaced_but_not_in_turns(shop, sink):
    shop.run(shop.engine.create_topic("last", cleanup="compact"))
    shop.process(reported(shop, euros, sink))
    shop.refusal(reported(shop, cents, sink, on_edit="refuse"), "revision=1")
    assert shop.process(reported(shop, cents, sink)) == {"sum": {"ann": 1000}}
    shop.refusal(reported(shop, euros, sink), "has replaced this version")
    assert shop.process(reported(shop, euros, sink, revision=1)) == {"sum": {"ann": 10}}


def test_an_edit_is_not_computed_again_from_a_compacted_topic(shop):
    shop.process(reported(shop, euros))
    shop.aegis("topic alter orders --cleanup compact")
    shop.refusal(reported(shop, cents), "compaction thins orders out")


@both_layouts
def test_only_the_step_that_has_failed_is_corrected_without_an_exemption(shop, rekeyed):
    def version(unit, amount):
        orders = shop.app().source("orders").map(unit)
        orders = orders.key_by(lambda _: "ann") if rekeyed else orders
        return orders.aggregate(Sum(amount), name="sum").sink("out")

    shop.process(version(euros, abs))
    shop.order("5")
    for _ in range(2):
        with pytest.raises(ProcessingFailed):
            shop.process(version(euros, abs))
    shop.refusal(version(cents, int), "computed by other code")
    assert shop.process(version(euros, int)) == {"sum": {"ann": 15}}
    shop.refusal(version(euros, float), "computed by other code")


def test_a_failure_that_has_passed_excuses_no_edit(shop, monkeypatch):
    def by_rate(order):
        return order["total"] * int(os.environ["RATE"])

    with pytest.raises(ProcessingFailed):
        total(shop, by_rate)
    monkeypatch.setenv("RATE", "1")
    assert total(shop, by_rate) == 10
    shop.refusal(totals(shop, cents), "computed by other code")


def test_an_edit_after_which_the_record_still_fails_is_no_correction(shop):
    def version(amount):
        return shop.app().source("orders").aggregate(Sum(amount), name="sum").sink("out")

    shop.process(version(euros))
    shop.order("n/a")
    for amount in (euros, cents):
        with pytest.raises(ProcessingFailed) as caught:
            shop.process(version(amount))
    shop.run(skip_failure(shop.engine, "app", caught.value.details["skip"]))
    shop.refusal(version(cents), "computed by other code")
    assert shop.process(version(euros)) == {"sum": {"ann": 10}}


def test_a_saved_definition_is_compared_without_a_cluster(shop):
    saved = totals(shop, euros)._planners()[0].definition()

    def compared(*arguments, **options):
        return totals(shop, *arguments, **options)._planners()[0].compare(saved)

    assert compared(euros).changes == compared(euros).warnings == ()
    assert compared(cents).changes == ("a step before sum is edited",)
    assert compared(cents).outcome == "rejected"
    assert compared(cents, revision=1).outcome == "recomputed"
    assert compared(cents, convert=hundredfold).outcome == "migrated"


# ---- conversions


@both_layouts
def test_state_is_converted_once_without_its_history(shop, rekeyed):
    total(shop, euros, rekeyed=rekeyed)
    shop.expire("orders")
    for expected in (2000, 3000):
        shop.order(10)
        assert total(shop, cents, rekeyed=rekeyed, convert=hundredfold, revision=1) == expected
    shop.refusal(totals(shop, euros, rekeyed=rekeyed, revision=1), "converted to version 1")
    edited = totals(shop, euros, rekeyed=rekeyed, convert=int, revision=1)
    shop.refusal(edited, r"convert=\{2: function\}")
    back = {2: lambda total: total // 100}
    assert total(shop, euros, rekeyed=rekeyed, convert=back, revision=1) == 30
    assert total(shop, euros, rekeyed=rekeyed, revision=1) == 30


def test_a_conversion_survives_kills_at_any_time(shop, monkeypatch):
    async def work(version):
        async with StreamingEngine.connect(shop.bootstrap) as engine:
            convert = dict.fromkeys(range(1, version + 1), lambda total: 2 * total)
            await (await totals(shop, euros, convert=convert).start(engine)).wait()

    monkeypatch.setattr(membership, "SESSION_TIMEOUT", "1s")
    total(shop, euros)
    for version in range(1, 13):
        shop.order(0)
        program = shop.world.program("worker")
        program.start(work(version))
        shop.sleep(0.004 * version**2)
        program.kill()
        shop.sleep(2)
    convert = dict.fromkeys(range(1, 13), lambda total: 2 * total)
    assert total(shop, euros, convert=convert) == 10 * 2**12


def test_a_failed_conversion_changes_nothing(shop):
    total(shop, euros)
    with pytest.raises(ProcessingFailed, match="sum cannot convert its state: TypeError"):
        total(shop, cents, convert=str)
    shop.refusal(totals(shop, cents), "has not been converted to version 1")
    assert total(shop, cents, convert=hundredfold) == 1000


def test_each_kind_of_step_converts_what_it_stores(shop):
    def remember(record, state):
        state.value = record.value

    def version(convert, by_field, with_side):
        app = shop.app()
        orders = app.source("orders").map(euros)
        several = {"sum": Sum(), "mean": Avg()}
        orders.aggregate(several, name="running", convert=by_field)
        orders.window("1h", 0).aggregate(several, name="hours", convert=by_field)
        orders.window("1h", 0).reduce(max, name="reduced", convert=convert)
        orders.window(Session("1h"), 0).aggregate(Max(), name="sessions", convert=convert)
        orders.process(remember, name="own", convert=convert)
        orders.to_table(name="table", convert=convert)
        others = app.source("customers")
        pairs = orders.join(others, max, within="1h", grace=0, name="pairs", convert=with_side)
        return pairs.sink("out")

    def by_field(state):
        mean = state["mean"] | {"sum": 100 * state["mean"]["sum"]}
        return {"sum": 100 * state["sum"], "mean": mean}

    shop.process(version(None, None, None))
    running = shop.start(version(hundredfold, by_field, lambda value, _side: 100 * value))
    both = {"sum": 1000, "mean": 1000}
    assert shop.run(running.query("ann")) == {
        "running": both,
        "hours": {0: both},
        "reduced": {0: 1000},
        "sessions": {1000: 1000},
        "own": 1000,
        "table": 1000,
    }
    time = shop.records("orders")[0].timestamp
    shop.run(shop.engine.publish("customers", 0, key="ann", timestamp=time))
    shop.until("the order is joined", lambda: shop.payloads("out") == [1000])
    shop.run(running.stop())


def table_rows(file, table):
    with closing(sqlite3.connect(file)) as database:
        return dict(database.execute(f"SELECT * FROM {table}"))


@both_layouts
def test_a_conversion_writes_the_rows_of_tables_again(shop, rekeyed, monkeypatch):
    def version(unit, convert):
        orders = shop.app().source("orders")
        amounts = (orders.key_by("customer") if rekeyed else orders).map(unit)
        sums = amounts.aggregate(Sum(), name="sum", convert=convert)
        sums.map(lambda total: -total).sink(TableSink(file, "debts"))
        amounts.to_table(name="last", convert=convert).sink(TableSink(file, "last"))
        return sums.sink("out")

    monkeypatch.setattr(converted_rows, "STREAM_PAGE_ROWS", 2)
    file = str(shop.directory / "report.db")
    for name in ("bob", "cy"):
        shop.publish("orders", {"customer": name, "total": 2}, name)
    shop.process(version(euros, None))
    shop.expire("orders")
    shop.order(1)
    assert not planned(shop, version(cents, hundredfold)).warnings
    shop.run(shop.start(version(cents, hundredfold)).finish(close_windows=True))
    assert table_rows(file, "debts") == {"ann": -1100, "bob": -200, "cy": -200}
    assert table_rows(file, "last") == {"ann": 100, "bob": 200, "cy": 200}
    assert shop.payloads("out") == [10, 2, 2, 1100]


def test_rows_that_a_conversion_cannot_write_again_are_refused(shop):
    def version(unit, convert):
        hours = shop.app().source("orders").map(unit).window("1h", 0)
        return hours.aggregate(Sum(), name="sum", convert=convert).sink(TableSink(file, "hours"))

    file = str(shop.directory / "report.db")
    shop.process(version(euros, None))
    shop.refusal(version(cents, hundredfold), "cannot give the rows of sink.hours again")


def test_a_run_ends_after_a_conversion_before_a_live_table(shop):
    def version(convert):
        orders = shop.app().source("orders").key_by("customer")
        groups = orders.to_table(name="rows", convert=convert).group_by("customer")
        return groups.aggregate(Sum("total"), name="sum").sink("out")

    shop.run(shop.start(version(None)).finish(close_windows=True))
    shop.run(shop.start(version(lambda row: in_cents(row)[0])).finish(close_windows=True))
    assert shop.payloads("out") == [10, 1000]


def test_a_conversion_changes_the_form_of_an_aggregate(shop):
    total(shop, euros)
    shop.order(5)
    orders = shop.app().source("orders").map(euros)
    fields = {"sum": Sum(), "n": Count()}
    orders.aggregate(fields, name="sum", convert=lambda old: {"sum": old})
    assert shop.process(orders.processor) == {"sum": {"ann": {"sum": 15, "n": 1}}}


@pytest.mark.parametrize("wrong", [1, {0: int}, {"1": int}, {1: None}, asyncio.sleep])
def test_a_wrong_converter_is_refused(shop, wrong):
    with pytest.raises(ConfigError, match="convert"):
        totals(shop, euros, convert=wrong)


@pytest.mark.parametrize("is_old", [True, False])
def test_a_field_is_added_beside_the_others(shop, is_old):
    def version(fields, **settings):
        orders = shop.app(**settings).source("orders")
        orders.window("1h", 0).aggregate(fields, name="hours").sink("more")
        return orders.aggregate(fields, name="all").sink("out")

    shop.process(version({"sum": Sum("total")}))
    shop.expire("orders")
    if is_old:
        shop.forget_topology()
    shop.order(5, second=2)
    fields = {"n": Count(), "sum": Sum("total")}
    error = shop.refusal(version(fields), "To let the new fields count from now on")
    app = version(fields, partial=literal_eval(re.search(r"partial=(.*?)\. ", error)[1]))
    plan = planned(shop, app)
    assert plan.reread == 0
    assert "'n' counts only the records from now on" in plan.losses[0]
    shop.run(shop.start(app).finish(close_windows=True))
    assert shop.payloads("out")[-1] == shop.payloads("more")[-1] == {"n": 1, "sum": 15}


# ---- records in repartition topics


def mended(shop, mend, **settings):
    orders = shop.app(**settings).source("orders").key_by("customer")
    return mend(orders).aggregate(Sum("total"), name="sum").sink("out")


def as_number(order):
    return order | {"total": int(order["total"])}


def test_added_steps_get_the_records_that_wait(shop):
    shop.process(mended(shop, lambda orders: orders))
    shop.expire("orders")
    shop.order("n/a", "5", 1)
    with pytest.raises(ProcessingFailed, match="add a map"):
        shop.process(mended(shop, lambda orders: orders))
    with pytest.raises(ProcessingFailed, match="n/a"):
        shop.process(mended(shop, lambda orders: orders.map(as_number)))
    shop.order("100")

    def mend(orders):
        numbers = orders.filter(lambda order: order["total"] != "n/a").map(as_number)
        return numbers.map(lambda order: order | {"total": 2 * order["total"]})

    shop.process(mended(shop, mend))
    assert shop.payloads("out") == [10, 20, 22, 222]


@pytest.mark.parametrize("has_state", [True, False])
def test_an_edited_step_gets_the_records_that_wait_again(tmp_path, has_state):
    with opened_shop(tmp_path) as shop:
        if has_state:
            shop.order(1)
            shop.process(mended(shop, lambda orders: orders.map(dict)))
        shop.order("5")
        with pytest.raises(ProcessingFailed, match="Correct the step"):
            shop.process(mended(shop, lambda orders: orders.map(dict)))
        app = mended(shop, lambda orders: orders.map(as_number), revision=1)
        assert shop.process(app) == {"sum": {"ann": 5 + has_state}}


def test_a_stop_leaves_no_records_in_a_repartition_topic(shop):
    running = shop.start(totals(shop, euros, rekeyed=True))
    shop.until("it has a result", lambda: shop.payloads("out"))
    shop.order(10)
    shop.until("it has read the order", lambda: running.stats.processed > 3, every_s=0.001)
    shop.run(running.stop())
    assert shop.payloads("out") == [10, 20]
    assert total(shop, cents, rekeyed=True, convert=hundredfold) == 2000


def priced(shop, price, *, key="customer", convert=None, **settings):
    orders = shop.app(**settings).source("orders").flat_map(price).key_by(key)
    return orders.aggregate(Sum("total"), name="sum", convert=convert).sink("out")


def as_it_is(order):
    return [order]


def in_cents(order):
    return [order | {"total": 100 * int(order["total"])}]


def leave_waiting(shop, price=as_it_is):
    """Leave a state of 10, and records for "5" and 1 in the repartition topic."""
    shop.process(priced(shop, as_it_is))
    shop.expire("orders")
    shop.order("5", 1)
    with pytest.raises(ProcessingFailed):
        shop.process(priced(shop, price, keep=["sum"] * (price is not as_it_is)))


@pytest.mark.parametrize(("convert", "expected"), [(None, 610), (hundredfold, 1600)])
def test_waiting_records_are_made_again_for_kept_state(shop, convert, expected):
    leave_waiting(shop)
    app = priced(shop, in_cents, convert=convert, keep=["sum"])
    assert not any("wait" in warning for warning in planned(shop, app).warnings)
    assert shop.process(app) == {"sum": {"ann": expected}}
    assert shop.payloads("out") == [10, expected - 100, expected]


@pytest.mark.parametrize("before", [1, 2, 3])
def test_a_message_counts_once_however_many_records_it_had(shop, before):
    leave_waiting(shop, lambda order: [order] * before)
    twice = partial(priced, shop, lambda order: in_cents(order) * 2)
    keep = advised(shop.refusal(twice(), "other code"))["keep"]
    assert shop.process(twice(keep=keep)) == {"sum": {"ann": 1210}}


def test_a_record_that_is_made_again_goes_to_its_new_key(tmp_path):
    with opened_shop(tmp_path, partitions=4) as shop:
        shop.order(10)
        leave_waiting(shop)

        def shared(order):
            return [{"customer": name, "total": int(order["total"])} for name in "abcdef"]

        assert shop.process(priced(shop, shared, keep=["sum"]))["sum"] == {
            "ann": 10
        } | dict.fromkeys("abcdef", 6)


def test_a_record_that_fails_when_it_is_made_again_gets_a_dead_letter(shop):
    leave_waiting(shop)
    app = priced(
        shop,
        lambda order: [order] if order["total"] > 0 else [],
        on_error="dead_letter",
        keep=["sum"],
    )
    assert shop.process(app) == {"sum": {"ann": 11}}
    assert shop.payloads("app.dead") == [{"customer": "ann", "total": "5"}]


def test_waiting_records_without_their_messages_do_not_reach_converted_state(shop):
    shop.process(priced(shop, as_it_is))
    shop.order("5")
    with pytest.raises(ProcessingFailed):
        shop.process(priced(shop, as_it_is))
    shop.expire("orders")
    shop.refusal(priced(shop, in_cents, convert=hundredfold), "not be converted")


@pytest.mark.parametrize("is_killed", [True, False])
@pytest.mark.parametrize("seed", range(4))
def test_state_is_converted_beside_a_busy_version(tmp_path, seed, is_killed):
    async def work():
        async with StreamingEngine.connect(shop.bootstrap) as engine:
            with suppress(TopologyChanged):
                await (await totals(shop, euros, rekeyed=True).start(engine)).wait()

    async def publish():
        async with StreamingEngine.connect(shop.bootstrap) as engine:
            for n in range(200):
                await engine.publish("orders", {"customer": f"c{n % 5}", "total": 1})
                await asyncio.sleep(0.02)

    with opened_shop(tmp_path, seed, partitions=1 + seed % 2) as shop:
        old = shop.world.program("old")
        old.start(work())
        publishing = shop.world.program("publisher").start(publish())
        shop.until("it has a result", lambda: shop.payloads("out"))
        if is_killed:
            old.kill()
        app = totals(shop, cents, rekeyed=True, convert=hundredfold)
        running = shop.start(app)
        shop.until("all is published", publishing.done)
        old.kill()
        shop.run(running.finish(close_windows=True))
        assert shop.process(app) == {"sum": {f"c{n}": 4000 for n in range(5)}}


def test_a_run_to_the_end_closes_due_windows_without_new_records(tmp_path, monkeypatch):
    with opened_shop(tmp_path, partitions=2) as shop:
        orders = shop.app().source("orders").key_by("customer").window("10s", 0)
        app = orders.aggregate(Sum("total"), name="sum").sink("out")
        for second in (1, 25):
            shop.order(1, second=second)
        shop.process(app)
        assert shop.payloads("out") == []
        # The sources finish before the watermarks in the repartition topic have been read.
        monkeypatch.setattr(shared_time.EventTime, "_written_marks", lambda *_: {})
        shop.run(shop.start(app).finish(close_windows=False))
        assert shop.payloads("out") == [1]
