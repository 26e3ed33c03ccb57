"""Edits of projections and of aggregates with snapshots."""

import asyncio
import random
import re
from ast import literal_eval
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass, replace

import pytest

from aegis_cluster.errors import Misuse, OffsetOutOfRange
from aegis_cluster.event import (
    AggregateRoot,
    AggregateSnapshots,
    Event,
    EventStore,
    Projection,
    ProjectionRunner,
    SubjectKeyMissing,
    SubjectKeys,
    aggregate_loader,
)
from aegis_cluster.event.projections.continuity import ProjectionContinuity
from aegis_cluster.event.projections.decoding import Decoding
from aegis_cluster.testing import simulated
from tests.edits.rollouts import Rollout, check_options, options_of, seeds
from tests.places import SimulatedCluster

STREAMS = ["account-1", "account-2", "card-1"]
REJECTIONS = (Misuse, OffsetOutOfRange, SubjectKeyMissing)


@dataclass(frozen=True)
class Version:
    """rate: that of the upcaster from euros to cents; None if there is none."""

    factor: int = 1
    revision: int = 2
    streams: str = "account-*"
    event_types: tuple[str, ...] | None = None
    rate: int | None = None
    has_keys: bool = False
    has_count: bool = False
    name: str = "Account"
    on_edit: str | None = None
    keep: tuple[str, ...] = ()
    snapshot_every: int = 2


def other(values):
    return lambda old, chance: chance.choice([value for value in values if value != old])


FIELD_EDITS = {
    "factor": other([1, 3, 100]),
    "revision": other([1, 2, 3]),
    "streams": other(["account-*", "*", "account-1"]),
    "event_types": other([None, ("Cents",), ("Cents", "Euros")]),
    "rate": other([None, 100, 110]),
    "has_keys": lambda _old, _chance: False,
    "has_count": other([False, True]),
    "name": other(["Account", "Wallet"]),
    "on_edit": other([None, "rebuild", "refuse"]),
    "keep": other([(), ("stale",)]),
    "snapshot_every": other([2, 3]),
}
STORE_OPTIONS = {"EventStore.upcasters": "rate", "EventStore.subject_keys": "has_keys"}
PROJECTION_OPTIONS = STORE_OPTIONS | {
    "Projection.apply": "factor",
    "Projection.create": "has_count",
    "Projection.name": "name",
    "Projection.revision": "revision",
    "Projection.streams": "streams",
    "Projection.event_types": "event_types",
    "ProjectionRunner.on_edit": "on_edit",
    "ProjectionRunner.keep": "keep",
}
SNAPSHOT_OPTIONS = STORE_OPTIONS | {
    "AggregateRoot.apply": "factor",
    "AggregateRoot.snapshot": "has_count",
    "AggregateRoot.restore": "has_count",
    "AggregateRoot.snapshot_revision": "revision",
    "AggregateRoot.keep_snapshots": "keep",
    "EventStore.snapshot_every": "snapshot_every",
    "AggregateSnapshots.kind": "name",
}
WITHOUT_EFFECT = {
    "Its own options and members are drawn.": """
        ProjectionRunner.store ProjectionRunner.projection AggregateSnapshots.store
    """,
    "It says where the state is. Another place has its own state, and its own definition.": """
        ProjectionRunner.target EventStore.engine EventStore.topic AggregateSnapshots.streams
    """,
    "It applies only to a store that does not exist yet.": "EventStore.partitions",
    "It applies to later failures only.": "ProjectionRunner.on_error ProjectionRunner.dead_letter",
    "It runs only in a rebuild.": "Projection.drop",
    "It is state of one object, or a call that the application makes.": """
        AggregateRoot.version AggregateRoot.subject AggregateRoot.record AggregateRoot.recorded
        AggregateRoot.saved AggregateRoot.from_events AggregateRoot.replay
    """,
}


def test_every_option_is_drawn_or_has_no_effect():
    members = {
        f"{kind.__name__}.{name}"
        for kind in (Projection, AggregateRoot)
        for name in vars(kind)
        if not name.startswith("_")
    }
    check_options(
        options_of(ProjectionRunner, EventStore, AggregateSnapshots) | members,
        drawn={*PROJECTION_OPTIONS, *SNAPSHOT_OPTIONS},
        without_effect={
            name: why for why, names in WITHOUT_EFFECT.items() for name in names.split()
        },
    )


def draw_versions(chance, options):
    old = Version(
        rate=chance.choice([None, 100]),
        has_keys=chance.random() < 0.3,
    )
    fields = chance.sample(sorted({*options.values()}), chance.choice([0, 1, 1, 1, 2, 2]))
    return old, replace(old, **{f: FIELD_EDITS[f](getattr(old, f), chance) for f in fields})


class Bank:
    """The store of one trial, with the model of what it contains."""

    def __init__(self, engine, folder, chance, *, is_personal):
        self.engine = engine
        self.folder = folder
        self.chance = chance
        self.keys = SubjectKeys(folder / "keys")
        self.subject = "ann" if is_personal else None
        self.appended = []

    def store(self, version):
        rate = version.rate
        upcasters = {"Euros": lambda event: Event("Cents", {"n": event.data.get("n", 0) * rate})}
        return EventStore(
            self.engine,
            partitions=2,
            upcasters=upcasters if rate else None,
            snapshot_every=version.snapshot_every,
            subject_keys=self.keys if version.has_keys else None,
        )

    def new_event(self, kind=None):
        kind = kind or self.chance.choice(["Euros", "Cents"])
        return Event(kind, {"n": self.chance.randrange(1, 10)}, subject=self.subject)

    def note(self, stream, event):
        self.appended.append((stream, event.event_type, event.data["n"]))

    async def append_to_all(self, kind=None):
        for stream in STREAMS:
            event = self.new_event(kind)
            await self.store(Version(has_keys=True)).append(stream, event)
            self.note(stream, event)

    def fresh_totals(self, version):
        """Return what a run from the first event gives."""
        totals = {}
        for stream, kind, amount in self.appended:
            amount *= self.subject is None or version.has_keys
            if kind == "Euros" and version.rate:
                kind, amount = "Cents", amount * version.rate
            is_read = stream.startswith(version.streams.removesuffix("*"))
            if is_read and kind in (version.event_types or [kind]):
                totals[stream] = totals.get(stream, 0) + amount * version.factor
        return totals


def run_trial(trial, seed, folder, caplog, options):
    chance = random.Random(seed)
    old, new = draw_versions(chance, options)
    rollout = Rollout.draw(chance)
    print(old, new, rollout, sep="\n")  # noqa: T201 - pytest shows it after a failure

    async def run(world):
        async with SimulatedCluster(world).new_engine() as engine:
            bank = Bank(engine, folder, chance, is_personal=old.has_keys)
            with closing(bank.keys):
                await trial(bank, old, new, rollout, caplog)

    with simulated(nodes=1) as world:
        world.run(run(world))


# ---- projections


def runner_of(bank, version):
    factor = version.factor
    columns = "stream PRIMARY KEY, total" + ", n" * version.has_count

    class Totals(Projection):
        name = version.name
        revision = version.revision
        streams = version.streams
        event_types = version.event_types

        def create(self, db):
            db.execute(f'CREATE TABLE "{self.name}" ({columns})')

        def drop(self, db):
            db.execute(f'DROP TABLE "{self.name}"')

        def apply(self, event, db):
            db.execute(
                f'INSERT INTO "{self.name}" (stream, total) VALUES (?, ?)'
                " ON CONFLICT DO UPDATE SET total = total + excluded.total",
                (event.aggregate_id, factor * event.data.get("n", 0)),
            )

    return ProjectionRunner(
        bank.store(version),
        Totals(),
        bank.folder / "tables",
        on_edit=version.on_edit,
        keep=version.keep,
    )


def totals_of(runner, version):
    return dict(runner.query(f'SELECT stream, total FROM "{version.name}"'))


async def deploy_projection(bank, old, new, caplog, *, is_pure):
    """Start a version, and compare that with its plan. Return the plan.

    is_pure: the tables equal a fresh run of the old version.
    """
    runner = runner_of(bank, new)
    (planner,) = runner._planners()
    stored = (bank.folder / "tables").read_bytes()
    plan = await planner.plan(bank.engine)
    assert (bank.folder / "tables").read_bytes() == stored
    offline = planner.compare(runner_of(bank, old)._planners()[0].definition())
    caplog.clear()
    async with runner:
        try:
            await runner.catch_up()
        except REJECTIONS as error:
            assert plan.refusals == (str(error),)  # noqa: PT017
            return plan
        totals = totals_of(runner, new)
    assert plan.outcome != "rejected"
    assert not plan.warnings
    if plan.outcome == "recomputed":
        assert runner.applied <= plan.reread
    if plan.outcome == "recomputed" or (plan.is_new and not plan.losses):
        assert totals == bank.fresh_totals(new)
    elif is_pure and not plan.losses:
        assert totals == bank.fresh_totals(new), "an edit was silent"
    if is_pure and old.name == new.name and (plan.warnings or plan.outcome != "kept"):
        assert offline.changes
    return plan


async def projection_trial(bank, old, new, rollout, caplog):
    await bank.append_to_all("Euros")
    await bank.append_to_all()
    async with AsyncExitStack() as block:
        first = await block.enter_async_context(runner_of(bank, old))
        await first.catch_up()
        if rollout.has_expired_input:
            await expire(bank.engine)
        running = asyncio.ensure_future(first.run())
        await bank.append_to_all()
        if rollout.old_version == "stopped":
            await first.catch_up()
        if rollout.old_version != "rolling":
            running.cancel()
            await asyncio.wait([running])
        if rollout.is_busy:
            await bank.append_to_all()
        if rollout.old_version == "rolling":
            await first.catch_up()
        plan = await deploy_projection(bank, old, new, caplog, is_pure=True)
        if plan.outcome == "rejected":
            await bank.append_to_all()
            await first.catch_up()
            assert totals_of(first, old) == bank.fresh_totals(old), "the old version still runs"
            for edit in re.findall(r"keep='(\w+)'", plan.refusals[0]):
                kept = replace(new, keep=(edit,))
                later = await deploy_projection(bank, old, kept, caplog, is_pure=False)
                assert later.outcome == "kept" or "lacks" in later.refusals[0]
        running.cancel()
        with suppress(asyncio.CancelledError, Misuse):  # the new version has taken over
            await running
    if rollout.rolls_back and plan.outcome != "rejected":
        await deploy_projection(bank, new, old, caplog, is_pure=not (plan.warnings or plan.losses))


async def expire(engine):
    await engine.alter_topic("events", retention="1s")
    while any(p.log_start < p.high_watermark for p in (await engine.offsets("events")).values()):  # noqa: ASYNC110
        await asyncio.sleep(5)
    await engine.alter_topic("events", retention="unlimited")


@seeds(40)
def test_an_edited_projection_does_what_its_plan_says(seed, tmp_path, caplog):
    run_trial(projection_trial, seed, tmp_path, caplog, PROJECTION_OPTIONS)


# ---- snapshots


def aggregate_of(version):
    factor = version.factor

    def apply(self, event):
        self.total += factor * event.data.get("n", 0)

    def initialize(self):
        self.total = 0

    def initialize_with_count(self):
        self.total = self.count = 0

    members = {
        "apply": apply,
        "__init__": initialize_with_count if version.has_count else initialize,
    }
    members |= {"snapshot_revision": version.revision, "keep_snapshots": version.keep}
    return type(version.name, (AggregateRoot,), members)


async def save_to_all(bank, version, kind=None):
    store = bank.store(version)
    for stream in STREAMS[:2]:
        account = await store.load_aggregate(aggregate_of(version), stream)
        account.record(event := bank.new_event(kind))
        await store.save(stream, account)
        bank.note(stream, event)


async def deploy_aggregate(bank, version, caplog, *, is_pure=True):
    """Load all accounts with a version, and compare that with its plan. Return the plan."""
    kind = aggregate_of(version)
    store = bank.store(version)
    ends = await store.ends()
    plan = await AggregateSnapshots(store, kind, "account-*")._planners()[0].plan(bank.engine)
    assert await store.ends() == ends
    caplog.clear()
    totals, errors = {}, set()
    for stream in STREAMS[:2]:
        try:
            totals[stream] = (await store.load_aggregate(kind, stream)).total
        except REJECTIONS as error:
            errors.add(str(error))
    assert errors == {*plan.refusals}
    assert not plan.warnings
    assert not caplog.text
    if is_pure and not plan.refusals:
        assert totals == bank.fresh_totals(version), "an edit was silent"
    return plan


async def snapshot_trial(bank, old, new, rollout, caplog):
    for kind in ("Euros", None, None, None, None):
        await save_to_all(bank, old, kind)
    if rollout.old_version == "killed":  # between an append and its snapshot
        await bank.append_to_all()
    if rollout.has_expired_input:
        await bank.store(old).configure("account-1", max_count=5)
    if refusals := (await deploy_aggregate(bank, new, caplog)).refusals:
        assert (await deploy_aggregate(bank, old, caplog)).outcome == "kept"
        for edits in re.findall(r"keep_snapshots=(\[.*?\])", refusals[0]):
            kept = replace(new, keep=literal_eval(edits))
            assert not (await deploy_aggregate(bank, kept, caplog, is_pure=False)).refusals
        return
    for _ in range(3 if rollout.is_busy else 0):
        await save_to_all(bank, new)
        is_rolling = rollout.old_version == "rolling"
        if is_rolling and not (await deploy_aggregate(bank, old, caplog)).refusals:
            await save_to_all(bank, old)
        if (await deploy_aggregate(bank, new, caplog)).refusals:
            break
    if rollout.rolls_back:
        await deploy_aggregate(bank, old, caplog)


@seeds(40)
def test_an_edited_aggregate_does_what_its_plan_says(seed, tmp_path, caplog):
    run_trial(snapshot_trial, seed, tmp_path, caplog, SNAPSHOT_OPTIONS)


# ---- the trials can fail


async def never(*_):
    return False


@pytest.mark.parametrize(
    ("trial", "options", "owner", "name", "mistake"),
    [
        (projection_trial, PROJECTION_OPTIONS, Decoding, "is_edited", lambda *_: False),
        (projection_trial, PROJECTION_OPTIONS, ProjectionContinuity, "lacks_applied_events", never),
        (snapshot_trial, SNAPSHOT_OPTIONS, aggregate_loader, "has_other_methods", lambda *_: False),
    ],
    ids=["an edit is overlooked", "lost events are overlooked", "an edited method is overlooked"],
)
def test_a_planted_mistake_is_found(
    trial, options, owner, name, mistake, tmp_path, caplog, monkeypatch
):
    def run_seeds():
        for seed in range(100):
            (folder := tmp_path / str(seed)).mkdir()
            run_trial(trial, seed, folder, caplog, options)

    monkeypatch.setattr(owner, name, mistake)
    with pytest.raises(AssertionError):
        run_seeds()
