"""Drawn edits of connectors, mirrors and feed subscriptions have the results that were planned."""

import random
import re
from ast import literal_eval
from collections import Counter
from dataclasses import replace

import pytest

from aegis_cluster import TopicConfig
from aegis_cluster.cdc import (
    CDCConfig,
    CDCEngine,
    Insert,
    MySQLSource,
    Position,
    PostgresSource,
    SQLiteSource,
)
from aegis_cluster.cdc.edits import connector as connector_edits
from aegis_cluster.cdc.edits.subscriptions import SubscriptionPlanner
from aegis_cluster.cdc.envelope import change_from
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.mirror import plan as mirror_plan
from aegis_cluster.cdc.names import is_table
from tests.edits.captured_shop import TABLES, Version, captured_shop
from tests.edits.rollouts import Rollout, check_options, options_of, seeds

pytestmark = pytest.mark.usefixtures("quiet")


def is_even(change):
    return change.key is None or change.key["id"] % 2 == 0


def is_odd(change):
    return change.key is None or change.key["id"] % 2 == 1


def first_letter(value):
    return value[:1]


def negated(number):
    return -number


FILTERS = {
    "operations": [None, ["insert", "update"], ["insert", "update", "delete"]],
    "include_old_values": [True, False],
    "columns": [None, ["id", "name"], ["id", "mail"], ["id", "name", "mail"]],
    "masks": [{}, {"mail": "***"}, {"mail": first_letter}, {"mail": str.upper}, {"id": negated}],
    "where": [None, is_even, is_odd],
    "snapshot": [True, False],
}
CHOICES = {"on_edit": [None, None, "rebuild", "refuse"], "accept_loss": [False, False, True]}
REMEDIES = ("revision", "keep", "reveal")
SOURCES = [{}, {}, {"tables": ["users"]}, {"tables": ["users", "orders"]}, {"exclude": ["orders"]}]
NAMES = [["users"], ["orders"], ["users", "orders"], ["*"], ["u*"]]


def test_each_option_is_drawn_or_has_no_effect():
    sources = SQLiteSource, PostgresSource, MySQLSource
    parts = CDCConfig, CDCEngine, CDCEngine.apply_to, CDCEngine.subscribe, *sources
    names = [source.__name__ for source in sources]
    another = "it names another part, which begins anew"
    errors = "it only decides about changes that would otherwise stop the part"
    servers = "it needs a server; tests/cdc/test_edits.py has its decisions"
    check_options(
        options_of(*parts),
        drawn=[
            *(f"CDCConfig.{name}" for name in (*FILTERS, *CHOICES, *REMEDIES, "start")),
            *(f"{name}.{option}" for name in names for option in ("tables", "exclude")),
            *("CDCEngine.source", "CDCEngine.tables", "CDCEngine.apply_to.tables"),
            *("CDCEngine.subscribe.tables", "CDCEngine.subscribe.config"),
        ],
        without_effect={
            **{f"{name}.name": another for name in (*names, "CDCConfig")},
            **dict.fromkeys(
                ["SQLiteSource.path", "PostgresSource.dsn", "MySQLSource.url"],
                "a database may move; the source recognizes another one by its positions",
            ),
            **dict.fromkeys(
                ["PostgresSource.descendants", "PostgresSource.slot", "MySQLSource.databases"],
                servers,
            ),
            **{f"{name}.on_lost_slot": errors for name in names[1:]},
            **{
                f"CDCEngine.apply_to.{name}": errors
                for name in ("skip", "on_error", "dead_letter", "accept_loss")
            },
            "CDCEngine.apply_to.keep_columns": "it concerns columns that are dropped later",
            "PostgresSource.keeps_max": "it limits the server's log",
            "CDCConfig.ack_mode": "it says when a change counts as handled",
            "CDCEngine.engine": "it is the connection",
            "CDCEngine.connector": "it says which process captures",
            "CDCEngine.topic": "it is used when the feed is created",
            "CDCEngine.skip": errors,
            "CDCEngine.verify": "it compares",
            "CDCEngine.apply_to.target": another,
            "CDCEngine.subscribe.timeout": "it limits requests",
        },
    )


def drawn_config(chance, old=None, **more):
    """Return settings that differ from the old ones, or from the defaults, in up to two filters."""
    names = chance.sample(sorted(FILTERS), chance.randint(old is not None, 2))
    edit = {name: chance.choice(FILTERS[name]) for name in names}
    edit |= {name: chance.choice(values) for name, values in CHOICES.items()}
    return replace(old or CDCConfig(), **edit, **more)


def deployments(rollout, old, new):
    return [new, old] if rollout.rolls_back else [new]


def remedied(chance, config, refusals):
    """Return the settings after one of the remedies that the first refusal prints, if there is
    one."""
    found = re.findall(r"(revision|keep|accept_loss|reveal)=('\w+'|\d+|\[.*?\])", refusals[0])
    name, text = chance.choice(found or [(None, None)])
    if name == "reveal":
        return replace(config, reveal=[*config.reveal, *literal_eval(text)])
    return name and replace(config, **{name: literal_eval(text)})


# ---- connectors


def fresh_rows(shop, table, config):
    """Return the rows that a first snapshot under these settings gives."""
    source = ChangeSource("shop", "", table, "sqlite")
    rows = []
    for row in shop.rows("shop.db", table):
        key = {"id": row["id"]}
        about = {"source": source, "position": Position(0, 0), "timestamp": None, "key": key}
        if seen := config.seen(Insert(new_row=row, is_snapshot=True, **about)):
            rows.append(dict(seen.new_row))
    return sorted(rows, key=lambda row: row["id"])


def edit_connector(directory, seed):
    chance = random.Random(seed)
    rollout = Rollout.draw(chance)
    first = drawn_config(chance)
    old = chance.choice(SOURCES), first
    new = chance.choice([old[0], *SOURCES]), drawn_config(chance, first)
    topic = TopicConfig(partitions=chance.choice([1, 2]))
    with captured_shop(directory, seed) as shop:

        def version(source, config):
            return shop.connector(source, tables={"users": config}, topic=topic)

        running = version(*old)
        assert running.plan().is_new
        assert running.start() is None
        mirror = shop.mirror()
        assert mirror.start() is None
        shop.settle(running)
        is_whole = True  # no version has kept earlier rows as they were
        for source, config in deployments(rollout, old, new):
            shop.write(chance)
            shop.settle(running, mirror)
            if rollout.has_expired_input:
                shop.expire()
            before = shop.rows("copy.db", "users")
            only_copies = {row["id"] for row in before} - {
                sign * row["id"] for row in shop.rows("shop.db", "users") for sign in (1, -1)
            }
            edited = version(source, config)
            offline = edited.planner.compare(running.planner.definition())
            plan, error = shop.replace(running, edited, rollout, chance)
            assert (error is not None) == (plan.outcome == "rejected"), (plan, error)
            assert offline.outcome != "kept" or plan.outcome in ("kept", "rejected")
            if error is not None:
                assert all(refusal in str(error) for refusal in plan.refusals)
                if rollout.old_version == "rolling":
                    shop.settle(running, mirror)
                    running.stop()
                while plan.refusals:
                    if not (config := remedied(chance, config, plan.refusals)):
                        return
                    edited = version(source, config)
                    refused, plan = plan.refusals[0], edited.plan()
                    assert refused not in plan.refusals
                assert edited.start() is None
                is_whole &= config.keep is None
            if rollout.old_version == "killed":  # again, while it carries the plan out
                shop.until("it has the lease", lambda: edited.part.state.role == "running", 0.001)  # noqa: B023
                shop.sleep(chance.uniform(0, 0.05))
                edited.kill()
                edited = version(source, config)
                assert edited.start() is None
            running = edited
            shop.settle(running, mirror)
            copied = shop.rows("copy.db", "users")
            if not plan.losses:
                assert only_copies <= {row["id"] for row in copied}
            assert not plan.warnings
            fresh = fresh_rows(shop, "users", config)
            if is_whole and config.snapshot:
                has_deletes = config.operations is None or len(config.operations) > 2
                assert [row for row in copied if has_deletes or row in fresh] == fresh, plan
            if source in ({}, {"tables": [*TABLES]}):
                assert shop.rows("copy.db", "orders") == shop.rows("shop.db", "orders")
            assert running.plan().outcome == "kept"


@seeds(14)
def test_an_edited_connector(tmp_path, seed):
    edit_connector(tmp_path, seed)


# ---- mirrors


def edit_mirror(directory, seed):
    chance = random.Random(seed)
    rollout = Rollout.draw(chance)
    old, new = chance.sample(NAMES, 2)
    with captured_shop(directory, seed) as shop:
        connector = shop.connector(topic=TopicConfig(partitions=chance.choice([1, 2])))
        assert connector.start() is None
        running = shop.mirror(tables=old)
        assert running.plan().is_new
        assert running.start() is None
        is_whole = True
        for names in deployments(rollout, old, new):
            shop.write(chance)
            shop.settle(connector, running)
            if rollout.has_expired_input:
                shop.expire()
            before = {table: shop.rows("copy.db", table) for table in TABLES}
            edited = shop.mirror(tables=names)
            plan, error = shop.replace(running, edited, rollout, chance)
            assert (error is not None) == (plan.outcome == "rejected"), (plan, error)
            if error is not None:
                assert plan.refusals == (str(error),)
                assert rollout.has_expired_input
                return
            running = edited
            shop.settle(connector, running)
            is_whole &= not plan.losses
            for table in TABLES:
                if not is_table(ChangeSource("", "", table), names):
                    assert len(shop.rows("copy.db", table)) >= len(before[table])
                elif is_whole:
                    assert shop.rows("copy.db", table) == shop.rows("shop.db", table), plan
            if not rollout.is_busy:
                assert running.part.applied <= plan.reread
            assert running.plan().outcome == "kept"


@seeds(8)
def test_an_edited_mirror(tmp_path, seed):
    edit_mirror(tmp_path, seed)


# ---- subscriptions


def edit_subscription(directory, seed):
    chance = random.Random(seed)
    rollout = Rollout.draw(chance)
    first = drawn_config(chance, name="search")
    old = chance.choice(NAMES), first
    start = chance.choice(["earliest"] * 3 + ["latest"])
    second = drawn_config(chance, first) if chance.random() < 0.4 else first
    new = chance.choice(NAMES), replace(second, start=start)
    got = Counter()
    feed = {}

    async def follow(changes):
        async for change in changes:
            got[change.partition, change.offset] += 1

    with captured_shop(directory, seed) as shop:

        def version(names, config):
            return Version(
                shop, lambda e: shop.cdc(e, connector=False).subscribe(names, config), follow
            )

        def settle():
            shop.settle(connector)
            changes = filter(None, map(change_from, shop.records("shop")))
            feed.update({(change.partition, change.offset): change for change in changes})
            group = shop.engine.group("search")
            shop.until("all is delivered", lambda: not any(shop.run(group.lag()).values()))
            shop.sleep(2)

        def wanted(names, config):
            return {at for at, c in feed.items() if is_table(c.source, names) and config.seen(c)}

        connector = shop.connector(topic=TopicConfig(partitions=chance.choice([1, 2])))
        assert connector.start() is None
        running = version(*old)
        assert running.start() is None
        is_whole = True
        for names, config in deployments(rollout, old, new):
            shop.write(chance)
            settle()
            if rollout.has_expired_input:
                shop.expire()
            earlier = {*feed}
            before = got.copy()
            edited = version(names, config)
            plan, error = shop.replace(running, edited, rollout, chance)
            if error is not None:
                is_in_the_way = any("running" in text for text in plan.warnings)
                assert plan.refusals or (is_in_the_way and rollout.old_version == "rolling"), error
                if rollout.old_version == "rolling":
                    return
                config = remedied(chance, config, plan.refusals)
                edited = version(names, config)
                plan = edited.plan()
                assert edited.start() is None
            assert not plan.refusals
            running = edited
            shop.write(chance)
            settle()
            assert wanted(names, config) - earlier <= {*got}
            is_whole &= not plan.losses and config.start == first.start
            is_whole &= config.keep is None
            if is_whole:
                assert wanted(names, config) <= {*got}, plan
            repeated = {at for at in before if got[at] > before[at]}
            if not any("again" in action for action in plan.actions):
                assert not repeated, plan
            elif is_whole:
                assert repeated == wanted(names, config) & {*before}


@seeds(12)
def test_an_edited_subscription(tmp_path, seed):
    edit_subscription(tmp_path, seed)


# ---- planted mistakes


def takes_no_snapshots(patch):
    async def request(*_):
        pass

    patch.setattr(connector_edits.ConnectorEdits, "_request", request)


def new_tables_begin_where_others_are(patch):
    patch.setattr(mirror_plan, "covers", lambda *_: True)


def repeats_delivered_changes(patch):
    patch.setattr(SubscriptionPlanner, "was_delivered", lambda *_: False)


@pytest.mark.parametrize(
    ("edit", "plant"),
    [
        (edit_connector, takes_no_snapshots),
        (edit_mirror, new_tables_begin_where_others_are),
        (edit_subscription, repeats_delivered_changes),
    ],
)
def test_a_planted_mistake_is_found(tmp_path_factory, monkeypatch, edit, plant):
    def run_all():
        for seed in range(30):
            edit(tmp_path_factory.mktemp("shop"), seed)

    plant(monkeypatch)
    with pytest.raises(AssertionError):
        run_all()
