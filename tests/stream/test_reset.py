"""Offsets and state move together, or not at all."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from aegis_cluster import StreamingEngine, TopicPartition
from aegis_cluster.client.message import from_ms
from aegis_cluster.errors import Forbidden, GroupNotEmpty, GroupNotFound, Misuse, OffsetOutOfRange
from aegis_cluster.stream import delete_application, reset_application
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.runtime.state_offsets import OwnOffsets
from tests.stream.deploying import opened_shop, processed

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]
both_layouts = pytest.mark.parametrize("rekeyed", [True, False])
both_commands = pytest.mark.parametrize("command", [reset_application, delete_application])


@pytest.fixture
def shop(tmp_path):
    with opened_shop(tmp_path) as shop:
        shop.order(100)
        shop.order(200)
        yield shop


def total(shop, **how):
    return shop.process(shop.totals(**how))["totals"].get("ann")


@both_layouts
def test_a_processor_with_state_undoes_what_was_done_to_its_group(shop, rekeyed):
    total(shop, rekeyed=rekeyed)
    moves = "reset app --to earliest", "reset app --to latest", "reset app --to 1 --topic orders"
    for move in (*moves, "delete app"):
        shop.order(1)
        shop.aegis(f"group {move}")
        total(shop, rekeyed=rekeyed)
    assert shop.payloads("out") == [100, 300, 301, 302, 303, 304]


def test_a_processor_without_state_follows_its_group(shop):
    shop.process(shop.app().source("orders").sink("out"))
    shop.aegis("group reset app --to 1")
    shop.process(shop.app().source("orders").sink("out"))
    assert [order["total"] for order in shop.payloads("out")] == [100, 200, 200]


def test_the_commits_of_an_earlier_releases_worker_count(shop, monkeypatch):
    total(shop, rekeyed=True)
    shop.order(1)
    with monkeypatch.context() as patch:
        patch.setattr(OwnOffsets, "send", lambda *_: asyncio.sleep(0))
        total(shop, rekeyed=True)
    assert total(shop, rekeyed=True) == 301


@pytest.mark.parametrize(("to", "which"), [("earliest", 0), ("latest", 1)])
def test_half_a_reset_under_an_earlier_release_is_refused(shop, to, which):
    total(shop, rekeyed=True)
    shop.forget_topology()
    shop.aegis(f"group reset app --to {to}")
    shop.follow(shop.refusal(shop.totals(rekeyed=True), "but its state was not"), which)
    assert total(shop, rekeyed=True) == 300


@both_layouts
@pytest.mark.parametrize(("which", "expected"), [(0, 301), (1, 1)])
def test_both_remedies_for_expired_records_work(shop, rekeyed, which, expected):
    total(shop, rekeyed=rekeyed)
    shop.order(50)
    shop.expire("orders")
    shop.order(1)
    app = shop.totals(rekeyed=rekeyed)
    shop.follow(shop.refusal(app, "Offsets 2 to 2 of orders/0", OffsetOutOfRange), which)
    assert total(shop, rekeyed=rekeyed) == expected


@pytest.mark.release
def test_a_deleted_group_hides_no_expired_records_but_the_remedy_gives_them_up(shop):
    total(shop, rekeyed=True)
    shop.order(50)
    shop.expire("orders")
    shop.order(1)
    shop.aegis("group delete app")
    shop.refusal(shop.totals(rekeyed=True), "Offsets 2 to 2 of orders/0", OffsetOutOfRange)
    shop.aegis("stream reset app --keep-state --yes")
    assert total(shop, rekeyed=True) == 301


@pytest.mark.parametrize(("which", "expected"), [(0, 351), (1, 301)])
@pytest.mark.release
def test_both_remedies_work_after_a_source_has_lost_processed_records(tmp_path, which, expected):
    with opened_shop(tmp_path, nodes=5) as shop:
        shop.order(100, 200)
        total(shop, rekeyed=True)
        for topic in sorted({*shop.topics()} - {"orders"}):
            shop.run(shop.engine.alter_topic(topic, replication_factor=5))
        shop.sleep(3)
        shop.until("all replicas are copied", shop.is_whole)
        names = shop.run(shop.engine.describe_topic("orders")).replicas[0]
        survivor, *lost = (node for node in shop.nodes if node.name in names)
        survivor.kill()
        shop.order(50)
        shop.sleep(3)
        assert total(shop, rekeyed=True) == 350
        for node in lost:
            node.destroy("it is lost")
        survivor.start()
        shop.aegis("cluster recover --yes")
        shop.order(1)
        app = shop.totals(rekeyed=True)
        shop.follow(shop.refusal(app, "has lost records", OffsetOutOfRange), which)
        assert total(shop, rekeyed=True) == expected


@pytest.mark.parametrize("rekeyed", [True, False])
@pytest.mark.parametrize(("remedy", "expected"), [(0, 1), (1, 301)])
def test_a_source_that_is_made_again_needs_a_reset(shop, rekeyed, remedy, expected):
    total(shop, rekeyed=rekeyed)
    shop.run(shop.engine.delete_topic("orders"))
    shop.run(shop.engine.create_topic("orders", partitions=1))
    shop.order(1)
    error = shop.refusal(shop.totals(rekeyed=rekeyed), "was created again", OffsetOutOfRange)
    shop.follow(error, remedy)
    for _ in range(2):
        assert total(shop, rekeyed=rekeyed) == expected


@both_layouts
@pytest.mark.release
def test_a_backlog_can_be_skipped_with_the_state_kept(shop, rekeyed):
    total(shop, rekeyed=rekeyed)
    shop.order(50)
    shop.aegis("stream reset app --keep-state --to latest")
    shop.aegis("stream reset app --keep-state")
    shop.order(1)
    assert total(shop, rekeyed=rekeyed) == 301


def test_a_reset_to_a_time_reads_tables_from_their_start(tmp_path):
    with opened_shop(tmp_path) as shop:
        app = shop.app()
        app.source("orders").join(app.table("customers"), lambda o, row: o["total"] * row).sink(
            "out"
        )
        shop.run(shop.engine.publish("customers", 10, key="ann", timestamp=from_ms(0)))
        for second in (1, 2, 3):
            shop.order(second, second=second)
        shop.process(app)
        shop.aegis("stream reset app --to 1970-01-01T00:00:02Z --yes")
        shop.process(app)
        assert shop.payloads("out") == [10, 20, 30, 20, 30]


def test_nothing_changes_in_a_dry_run_or_while_workers_run(shop):
    running = shop.start(shop.totals())
    for command in (reset_application, delete_application):
        with pytest.raises(GroupNotEmpty, match="Stop them first"):
            shop.run(command(shop.engine, "app"))
    shop.until("it has results", lambda: len(shop.payloads("out")) == 2)
    shop.run(running.stop())
    reset = shop.run(reset_application(shop.engine, "app", dry_run=True))
    assert reset.positions == {TopicPartition("orders", 0): 0}
    assert "app.orders.changelog" in reset.topics
    shop.aegis("stream remove app --dry-run")
    with pytest.raises(OffsetOutOfRange):
        shop.aegis("stream reset app --to 99 --yes")
    shop.order(1)
    total(shop)
    assert shop.payloads("out") == [100, 300, 301]


@both_commands
def test_a_command_that_dies_after_any_change_can_be_repeated(shop, monkeypatch, command):
    def dying(call):
        async def then_die(*arguments):
            result = await call(*arguments)
            if next(changes) == last:
                raise InterruptedError
            return result

        return then_die

    for last in count():  # noqa: B007 - `then_die` reads it
        assert total(shop, rekeyed=True) == 300
        changes = count()
        with monkeypatch.context() as patch:
            patch.setattr(Application, "store", dying(Application.store))
            patch.setattr(StreamingEngine, "delete_topic", dying(StreamingEngine.delete_topic))
            try:
                shop.run(command(shop.engine, "app"))
                break
            except InterruptedError:
                pass
        if shop.plan(shop.totals(rekeyed=True)).refusals:
            shop.follow(shop.refusal(shop.totals(rekeyed=True), "has not finished"))
    assert last > 4
    assert shop.payloads("out") == [100, 300] * (last + 1)


@pytest.mark.parametrize("is_old", [True, False])
def test_a_deletion_leaves_the_topics_of_others(shop, is_old):
    for topic in ("app.dead", "app.progress", "app.prices.changelog"):
        shop.run(shop.engine.create_topic(topic))
    shop.run(shop.engine.publish("app.dead", 1))  # an empty one would be removed
    total(shop, rekeyed=True, name="app.eu")
    shop.forget_topology()
    others = shop.topics()
    total(shop, rekeyed=True)
    if is_old:
        shop.forget_topology()
    for _ in range(2):
        shop.aegis("stream remove app --yes")
        assert shop.topics() == others
    assert [group.name for group in shop.run(shop.engine.list_groups())] == ["app.eu"]
    with pytest.raises(GroupNotFound, match="no stream processor 'app'"):
        shop.aegis("stream reset app --yes")


@pytest.mark.release
def test_a_plain_group_is_not_deleted_as_a_processor(shop):
    shop.process(shop.app().source("orders").sink("out"))
    shop.forget_topology()
    with pytest.raises(Misuse, match="`aegis group delete app`"):
        shop.aegis("stream remove app --yes")
    shop.aegis("group delete app")
    assert shop.run(shop.engine.list_groups()) == []


def enforce(shop, *acls):
    everything = "--user admin --allow all --cluster --topic * --group * --transactional-id *"
    for acl in (everything, *(f"--user app {acl}" for acl in acls)):
        shop.aegis(f"acl add {acl}")
    shop.aegis("acl enable")


@both_layouts
def test_a_processors_own_acls_allow_a_reset_but_no_deletion(shop, rekeyed):
    def process():
        shop.as_user("app", lambda engine: processed(engine, shop.totals(rekeyed=rekeyed)))

    enforce(shop, "--processor app --topic orders --output out")
    process()
    shop.as_user("app", lambda engine: reset_application(engine, "app"))
    process()
    with pytest.raises(Forbidden):
        shop.as_user("app", lambda engine: delete_application(engine, "app"))
    shop.order(1)
    process()
    assert shop.payloads("out") == [100, 300, 100, 300, 301]


def test_a_processor_without_state_needs_no_topics_of_its_own(shop):
    reading = "--consumer --topic orders --group app"
    enforce(shop, reading, "--producer --topic out --transactional-id app-*")
    shop.as_user("app", lambda engine: processed(engine, shop.app().source("orders").sink("out")))
    assert len(shop.payloads("out")) == 2
