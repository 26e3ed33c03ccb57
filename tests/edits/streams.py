"""Runs a processor on a simulated node, edits it, deploys the edit, and holds it to its plan.

A version of a program is a dict with a choice for each option. Its results go to a table, which is
compared with that of a fresh run on a copy of the input that never expires. An edit is deployed
with default options. If that is refused, the old version has to go on, and each remedy has to work.
"""

from __future__ import annotations

import asyncio
import re
import sqlite3
from ast import literal_eval
from contextlib import closing, suppress
from itertools import count
from random import Random

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.message import from_ms
from aegis_cluster.errors import ProcessingFailed, TopologyChanged
from aegis_cluster.stream import TableSink, reset_application
from aegis_cluster.stream.deployments.application import Application
from tests.edits.rollouts import Rollout
from tests.stream.deploying import opened_shop

CUSTOMERS = ("ann", "bob", "cy")
STEP = "step"
SETTINGS = {
    "ProcessorOptions.on_edit": [None],
    "ProcessorOptions.revision": [0],
    **{f"ProcessorOptions.{name}": [()] for name in ("drop", "partial", "keep", "replace_rows")},
}
"""These have their defaults, until a refusal advises another value."""
REFUSALS = TopologyChanged, ProcessingFailed
ARGUMENT = re.compile(r"\b(\w+)=(\d+|True|'.*?'|\[.*?\]|\{'.*?\})")
WHOLE = "needs all of these"
SINK = {
    "TableSink.table": ["results", "renamed"],
    "TableSink.database": ["first.db", "second.db"],
    "TableSink.keep_rows": [False],
}


class Version(dict):
    """The choices of one version of a program. It notes which of them the program uses."""

    def __init__(self, choices):
        super().__init__(choices)
        self.used = set()

    def __getitem__(self, option):
        self.used.add(option)
        return super().__getitem__(option)


def remedies(version, old, refusal):
    """Yield the version after each remedy that a refusal prints, and whether that gives up
    results."""
    names = [option for option in version if option.endswith(".name")]
    for sentence in re.split(r"(?<=\.) (?=[A-Z])", refusal):
        if WHOLE in sentence:
            edit = {f"ProcessorOptions.{k}": literal_eval(v) for k, v in ARGUMENT.findall(sentence)}
            gives_up = edit.keys() - {"ProcessorOptions.revision", "ProcessorOptions.drop"}
            yield Version(version | edit), bool(gives_up)
            continue
        renamed = {}
        if "another name" in sentence and "name=" not in sentence:
            renamed = {it: f"{version[it]}-2" for it in names if repr(version[it]) in sentence}
        for name, text in ARGUMENT.findall(sentence):
            value = literal_eval(text)
            if name == "name":
                edit = {option: old[option] for option in names}
            elif name == "keep_rows":
                edit = {"TableSink.keep_rows": True}
            else:
                edit = renamed | {f"ProcessorOptions.{name}": value}
            yield Version(version | edit), name not in ("revision", "drop", "name")
        if "another table" in sentence:
            yield Version(version | {"TableSink.table": version["TableSink.table"] + "2"}), False


def check_seed(directory, seed, choices, build, *, resets_after_expiry=False, edits=None):
    """Run one trial.

    choices: the values of each option.
    build: adds the steps of a version to a processor, and returns its results.
    edits: the only option to edit.
    """
    directory.mkdir(exist_ok=True)
    with opened_shop(directory, seed, partitions=1 + seed % 2) as shop:
        Trial(shop, Random(seed), SINK | SETTINGS | choices, build).run(resets_after_expiry, edits)


class Trial:
    def __init__(self, shop, chance, choices, build):
        self.shop, self.chance, self.choices, self.build = shop, chance, choices, build
        self.numbers, self.fresh_runs = count(), count()
        self.worker = None
        self.is_exact = True
        """The user has accepted nothing that makes the table differ from that of a fresh run."""
        shop.have_topic("all")
        for customer in CUSTOMERS:
            for key in (customer, customer.upper()):
                row = {"rate": len(customer), "at": 0}
                shop.run(shop.engine.publish("customers", row, key=key, timestamp=from_ms(0)))

    def run(self, resets_after_expiry, edits):
        chance = self.chance
        old = self.drawn()
        while edits and edits not in old.used:
            old = self.drawn()
        rollout = Rollout.draw(chance)
        if resets_after_expiry:
            rollout = rollout._replace(has_expired_input=True)
        self.publish(18)
        self.finish(old)
        assert self.rows(old) == self.fresh(old)
        if rollout.has_expired_input:
            self.shop.expire("orders")
        new = self.edited(old, edits)
        resets = (chance.random() < 0.15 and not edits) or resets_after_expiry
        edit = {
            option: (old.get(option), it) for option, it in new.items() if it != old.get(option)
        }
        used = {option: old[option] for option in sorted(old.used)}
        print(used, edit, rollout, f"{resets=}", sep="\n")  # noqa: T201 - shown if the test fails
        new = self.deploy(old, new, rollout, resets=resets)
        if rollout.rolls_back and new is not old:
            self.deploy(new, old, rollout, resets=False, is_rollback=True)

    def drawn(self):
        chance = self.chance
        version = Version(
            {option: chance.choice(values) for option, values in self.choices.items()}
        )
        version |= {option: values[0] for option, values in (SETTINGS | SINK).items()}
        version |= {option: None for option in version if option.endswith(".convert")}
        self.app(version)  # which notes the options that it uses
        return version

    def edited(self, old, only):
        chance = self.chance
        new = Version(old)
        options = [only] if only else sorted(old.used - SETTINGS.keys() - {"kind"})
        options = [option for option in options if len(self.choices[option]) > 1]
        for option in chance.sample(options, min(len(options), chance.choice([1, 1, 2]))):
            new[option] = chance.choice([it for it in self.choices[option] if it != old[option]])
        if chance.random() < 0.3:
            new["new topic"] = "added"
        return new

    # ---- the program and its input

    def app(self, version, name="app", topic="orders"):
        settings = {option.partition(".")[2]: version[option] for option in SETTINGS}
        app = self.shop.app(name, **settings)
        sink = TableSink(
            self.database(version, name),
            version["TableSink.table"],
            keep_rows=version["TableSink.keep_rows"],
        )
        if name == "app" and version.get("new topic"):
            app.source("more").sink(version["new topic"])
        return self.build(app, topic, version).sink(sink)

    def database(self, version, name="app"):
        return str(self.shop.directory / f"{name}-{version['TableSink.database']}")

    def rows(self, version, name="app"):
        with closing(sqlite3.connect(self.database(version, name))) as db:
            db.row_factory = sqlite3.Row
            table = version["TableSink.table"]
            if not db.execute("SELECT 1 FROM sqlite_master WHERE name = ?", [table]).fetchall():
                return {}
            rows = [dict(row) for row in db.execute(f"SELECT * FROM {table}")]
        key = ("key", "customer", "store", "window_start", "window_end")
        rows = [{name: it for name, it in row.items() if it is not None} for row in rows]
        return {tuple(map(row.get, key)): row for row in rows}

    async def publish_one(self, engine):
        number = next(self.numbers)
        customer = CUSTOMERS[number % len(CUSTOMERS)]
        second = 4 * number + 40 * (number // 9)
        order = {"customer": customer, "store": customer.upper(), "at": second + 2}
        order |= {"total": 1 + number % 7, "tip": number % 4}
        for topic in ("orders", "all"):
            await engine.publish(topic, order, key=customer, timestamp=from_ms(1_000 * second))

    def publish(self, orders):
        for _ in range(orders):
            self.shop.run(self.publish_one(self.shop.engine))

    def finish(self, version, name="app", topic="orders"):
        running = self.shop.start(self.app(version, name, topic))
        self.shop.run(running.finish(close_windows=False))

    def fresh(self, version):
        name = f"fresh-{next(self.fresh_runs)}"
        self.finish(version, name, "all")
        return self.rows(version, name)

    # ---- a deployment

    def deploy(self, old, new, rollout, *, resets, is_rollback=False):
        """Returns the version that runs in the end."""
        shop = self.shop
        stop = asyncio.Event()
        publisher = shop.world.program("publisher")
        self.publish(3)
        if rollout.is_busy:
            publisher.start(self.publishing(stop))
        self.start_worker(old)
        if resets or rollout.old_version != "rolling":
            self.end_worker(is_killed=rollout.old_version == "killed" and not resets)
        before = self.rows(old)
        if resets:
            self.is_exact &= not shop.run(reset_application(shop.engine, "app")).losses
        plan = self.plan(new)
        print(plan)  # noqa: T201
        if not (resets or rollout.has_expired_input or plan.refusals):
            self.check_offline(old, new, plan, is_rollback)
        if new.get("new topic"):
            shop.have_topic(new["new topic"])
        if plan.refusals:
            with pytest.raises(REFUSALS) as caught:
                shop.start(self.app(new))
            assert all(refusal[:30] in str(caught.value) for refusal in plan.refusals)
        else:
            running = shop.start(self.app(new))
            shop.sleep(1)
        self.end_worker(may_fail=not plan.refusals)
        stop.set()
        shop.sleep(1)
        self.publish(6)
        if not plan.refusals:
            shop.run(running.stop())
        elif resets:
            assert self.rows(old) == before
        else:
            self.finish(old)
            assert not self.is_exact or self.rows(old) == self.fresh(old)
            before = self.rows(old)
        if plan.refusals:
            ways = self.ways_to_start(old, new)
            if not ways:  # it takes a function that only the user can write
                assert "convert=" in str(plan.refusals), plan.refusals
                return old
            new, gives_up = self.chance.choice(ways)
            plan = self.plan(new)
            print({option: new[option] for option in SETTINGS}, plan)  # noqa: T201
            self.is_exact &= not (gives_up and (plan.losses or self.is_edited(plan)))
        self.finish(new)
        self.check(old, new, plan, before)
        return new

    def plan(self, version):
        (planner,) = self.app(version)._planners()
        planner.coming = frozenset(["added"])
        return self.shop.run(planner.plan(self.shop.engine))

    def ways_to_start(self, old, version, depth=0):
        """Apply each remedy of the first refusal, and then those of the refusals that are left.
        Each has to remove its refusal, and to lead to a start; a whole one at once."""
        refusals = self.plan(version).refusals
        if not refusals:
            return [(version, False)]
        assert depth < 4, refusals
        sentences = re.findall(rf"A start that [\w ]+ {WHOLE}: .*?[\]}}]\.", " ".join(refusals))
        ways = [way for sentence in sentences for way in remedies(version, old, sentence)]
        for mended, _ in ways:
            assert not self.plan(mended).refusals, mended
        if depth and ways:
            return ways
        first = refusals[0].partition(" A start that ")[0]
        found = [*remedies(version, old, first)]
        for mended, gives_up in self.chance.sample(found, 1) if depth and found else found:
            assert not any(it.startswith(first) for it in self.plan(mended).refusals), mended
            further = self.ways_to_start(old, mended, depth + 1)
            ways += [(way, gives_up or later) for way, later in further]
        return ways

    @staticmethod
    def is_edited(plan):
        return any(change.endswith("is edited") or " was " in change for change in plan.changes)

    async def publishing(self, stop):
        async with StreamingEngine.connect(self.shop.bootstrap) as engine:
            while not stop.is_set():
                await self.publish_one(engine)
                await asyncio.sleep(0.15)

    def start_worker(self, version):
        async def work():
            async with StreamingEngine.connect(self.shop.bootstrap) as engine:
                worker["running"] = await self.app(version).start(engine)
                try:
                    await worker["running"].wait()
                except (TopologyChanged, ProcessingFailed) as error:
                    worker["error"] = error
            worker["has_ended"] = True

        worker = self.worker = {"program": self.shop.world.program("worker")}
        worker["program"].start(work())
        self.shop.until("the old version runs", lambda: "running" in worker)
        self.shop.sleep(0.5 + self.chance.random())

    def end_worker(self, *, is_killed=False, may_fail=False):
        worker, self.worker = self.worker, None
        if worker is None:
            return
        if is_killed:
            worker["program"].kill()
            self.shop.sleep(12)
            return
        with suppress(TopologyChanged, ProcessingFailed):
            self.shop.run(worker["running"].stop(), worker["program"])
        self.shop.until("the old version has ended", lambda: "has_ended" in worker)
        assert may_fail or "error" not in worker

    def check_offline(self, old, new, plan, is_rollback):
        if self.is_exact and old["TableSink.database"] == "first.db":
            (earlier,), (planner,) = self.app(old)._planners(), self.app(new)._planners()
            saved = earlier.definition()
            if is_rollback:  # only the cluster knows which versions were replaced
                stored = self.shop.run(Application(self.shop.engine, "app").deployment())
                saved |= {"replaced": stored.replaced}
            offline = planner.compare(saved)
            if not (offline.warnings or "convert" in str(offline.refusals)):
                assert offline.outcome == plan.outcome

    def check(self, old, version, plan, before):
        rows = self.rows(version)
        # The drawn converters leave the state as it is, whatever was edited.
        self.is_exact &= not (self.is_edited(plan) and "converted to" in str(plan.actions))
        if self.is_exact:
            assert not [text for text in plan.warnings if "could get different" not in text]
        if self.is_exact:
            fresh = self.fresh(version)
            pairs = [(rows.get(key), fresh.get(key)) for key in rows | fresh]
            assert rows == fresh, [pair for pair in pairs if pair[0] != pair[1]]
        is_same_table = all(old[option] == version[option] for option in [*SINK][:2])
        is_replaced = any("are replaced" in loss for loss in plan.losses)
        if not is_same_table:
            assert self.rows(old).keys() >= before.keys()
        elif not is_replaced and self.shop.records("orders")[0].offset:
            self.check_nothing_lost(rows, before, version)

    def check_nothing_lost(self, rows, before, version):
        """With expired input, a row may only go or shrink as it does in a fresh run."""
        fresh = self.fresh(version)
        for key, row in before.items():
            if key not in fresh:
                continue
            assert key in rows
            if "n" in row and "n" in fresh[key]:  # an edit may have removed that field
                assert rows[key]["n"] >= min(row["n"], fresh[key]["n"])
