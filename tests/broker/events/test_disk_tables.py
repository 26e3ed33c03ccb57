"""With a tiny cache, the tables of streams agree with plain dictionaries, whatever happens."""

from __future__ import annotations

import random

import pytest

from aegis_cluster.broker.events import known_ids
from aegis_cluster.broker.events.backing import RowBudget, TableStorage
from aegis_cluster.broker.events.disk_dict import DiskDict
from aegis_cluster.broker.events.rows import DEFAULT_STREAM_SETTINGS
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.errors import CorruptLog
from aegis_cluster.storage.compaction.rules import AbortedTransactions, ScavengeRule
from aegis_cluster.storage.files import runs
from aegis_cluster.storage.files.checked_file import pack_body, unpack_body
from aegis_cluster.storage.shard.run_files import RunFiles
from aegis_cluster.testing.knobs import TINY_CACHE, patched
from aegis_cluster.testing.simulator.disk import SimulatedDisk
from aegis_cluster.wire.event_frames import ANY, encode_annotation
from aegis_cluster.wire.messages.events import StreamAppend
from tests.broker.events.test_state_machine import MARKS, apply, ids
from tests.planted import assert_found, fails, replacing

DIRECTORY = "/log"
NAMES = [f"stream-{number}" for number in range(25)]
REMEMBERED = 20


@pytest.fixture(autouse=True)
def tiny_cache():
    with patched(TINY_CACHE):
        yield


class Replica:
    """A table with its directory, its last snapshot, and the frames since then."""

    def __init__(self) -> None:
        self.disk = SimulatedDisk()
        self.disk.make_dir(DIRECTORY)
        self.disk.sync_dir("/")
        self.may_write = True
        self.damages = []
        self.snapshot = [], ()
        self.frames = []
        self.start()

    def start(self) -> None:
        slices, refs = self.snapshot
        self.files = RunFiles(self.disk, DIRECTORY)
        self.files.keep_only(refs)
        self.backing = TableStorage(
            1,
            self.files,
            RowBudget(),
            may_write=lambda: self.may_write,
            can_spare=lambda _: True,
            on_damage=self.damages.append,
            on_failure=lambda error: error,
        )
        self.state_machine = EventStateMachine(remembered=REMEMBERED)
        self.state_machine.attach(self.backing)
        load(self.state_machine, map(unpack_body, slices))
        for frame in self.frames:
            apply(self.state_machine, *frame)

    def save(self) -> None:
        slices, refs = self.state_machine.local_state()
        self.files.sync(refs)
        self.snapshot = [pack_body(data) for data in slices], refs
        self.frames = []
        self.files.keep_only(refs)
        self.files.delete_unused()

    def hidden(self, name: str) -> tuple[int, int]:
        hidden = self.state_machine.hidden(lambda ms: 10_000 - ms)
        opened = [runs.open_run(self.disk, DIRECTORY, ref) for ref in hidden.runs]
        return ScavengeRule(
            decided=AbortedTransactions(()), end=0, hidden=hidden, runs=opened
        )._limits(name)


def load(state_machine: EventStateMachine, slices) -> None:
    loader = state_machine.loader()
    for data in slices:
        loader.add(unpack_body(pack_body(data)))
    loader.finish()


class Model:
    def __init__(self) -> None:
        self.streams = {}
        self.settings = {}
        self.appends = []

    def append(self, name: str, event_ids: bytes, marks, index: int) -> None:
        first = self.streams.get(name, (-1, 0))[0] + 1
        self.streams[name] = (first + len(event_ids) // 16 - 1, index)
        self.appends.append((name, event_ids, first))
        subject = name.removeprefix("$$")
        if marks is None:
            marks = {"deleted": False}
        elif marks.get("deleted"):
            marks = {**marks, "before": self.streams.get(subject, (-1, 0))[0] + 1}
        self.settings[subject] = self.settings.get(subject, DEFAULT_STREAM_SETTINGS)._replace(
            **marks
        )

    def hidden(self, name: str) -> tuple[int, int]:
        if name not in self.streams:
            return 0, 0
        settings = self.settings[name]
        age_ms = settings.max_age_ms
        return settings.hidden_below(self.streams[name][0]), 10_000 - age_ms if age_ms else 0

    def check(self, state_machine: EventStateMachine, names) -> None:
        for name in names:
            assert state_machine.stream(name) == self.streams.get(name)
            assert state_machine.stream(f"$${name}") == self.streams.get(f"$${name}")
            assert state_machine.settings(name) == self.settings.get(name, DEFAULT_STREAM_SETTINGS)
        assert state_machine.hidden_events == sum(self.hidden(name)[0] for name in NAMES)
        assert state_machine.has_max_ages == any(self.hidden(name)[1] for name in NAMES)
        newer = 0
        for name, event_ids, first in reversed(self.appends[-REMEMBERED - 2 :]):
            newer += len(event_ids) // 16
            known = state_machine.decide([StreamAppend(name, ANY, event_ids, None)]).known
            assert [events.first for events in known] == [first] * (newer <= REMEMBERED)

    def copy(self) -> Model:
        twin = Model()
        vars(twin).update({name: value.copy() for name, value in vars(self).items()})
        return twin


def append(replica: Replica, model: Model, name: str, count: int = 1, marks=None) -> None:
    index = len(model.appends) + 1
    event_ids = ids(*range(4 * index, 4 * index + count))
    numbered = replica.state_machine.decide([StreamAppend(name, ANY, event_ids, marks)]).numbered
    if numbered:
        replica.frames.append((index, 4 * index, encode_annotation(numbered), count))
        apply(replica.state_machine, *replica.frames[-1])
        model.append(name, event_ids, marks, index)
    else:
        assert model.settings[name].tombstone


def run_model(seed: int) -> None:
    rng = random.Random(seed)
    replica = Replica()
    model = Model()
    captured = replica.state_machine.slices(), model.copy()
    for _ in range(300):
        name = rng.choice(NAMES)
        step = rng.choice(["append"] * 12 + ["set"] * 4 + ["idle", "save", "disk", "rare"])
        if step == "append":
            append(replica, model, name, rng.randint(1, 3))
        elif step == "set":
            append(replica, model, f"$${name}", marks=rng.choice(MARKS))
        elif step == "idle":
            replica.state_machine.maintain()
        elif step == "save":
            replica.save()
        elif step == "disk":
            replica.may_write = rng.random() < 0.8
            replica.disk.capacity = replica.disk.used() + 200 if rng.random() < 0.2 else None
        elif rng.random() < 0.5:
            replica.disk.crash(rng)
            replica.start()
            captured = replica.state_machine.slices(), model.copy()
        else:  # a slow transfer ends, and the replica receives its own state
            receiver = EventStateMachine(remembered=REMEMBERED)
            load(receiver, captured[0])
            captured[1].check(receiver, NAMES)
            captured = replica.state_machine.slices(), model.copy()
            load(replica.state_machine, replica.state_machine.slices())
        model.check(replica.state_machine, [name, rng.choice(NAMES)])
        assert replica.hidden(name) == model.hidden(name)
    model.check(replica.state_machine, NAMES)
    assert replica.snapshot[1]
    assert not replica.damages


@pytest.mark.parametrize("seed", range(3))
def test_the_tables_agree_with_dictionaries(seed: int) -> None:
    run_model(seed)


@pytest.mark.parametrize(
    ("owner", "name", "mistake"),
    [
        (RunFiles, "sync", lambda *_: None),
        (DiskDict, "put", lambda self, key, value: self.changed.setdefault(key, value)),
        (DiskDict, "_trim_cache", lambda self, _: self._cache.clear()),
    ],
)
def test_the_model_finds_a_mistake(owner, name, mistake) -> None:
    is_found = fails(lambda: run_model(0), AssertionError, CorruptLog)
    assert_found(replacing(owner, name, mistake), is_found)


def test_names_with_the_same_hash_stay_apart() -> None:
    def key_of(name: str) -> bytes:
        return runs.key_of_rank(len(name) % 3) + name.encode()

    table = DiskDict(Replica().backing, key_of, int, cache_share=0)
    for number in range(200):
        table.put("x" * (number % 50), number)
        table.step()
    assert [table.get("x" * length) for length in range(51)] == [*range(150, 200), None]


def test_memory_files_and_snapshots_do_not_grow_with_the_streams() -> None:
    replica = Replica()
    model = Model()
    for number in range(300):
        append(replica, model, f"cart-{number}")
        append(replica, model, f"$$cart-{number}", marks={"deleted": True})
        assert replica.state_machine.rows_in_memory < 20
    while replica.state_machine.maintain():
        pass
    replica.save()
    assert len(replica.disk.list_dir(DIRECTORY)) == len(replica.snapshot[1]) < 20
    assert sum(map(len, replica.snapshot[0])) < 300
    replica.start()
    assert replica.state_machine.stream("cart-7").version == 0
    assert replica.state_machine.settings("cart-7").deleted
    assert replica.state_machine.hidden_events == 300


def test_a_start_leaves_the_checksums_of_ids_to_the_first_append(monkeypatch) -> None:
    replica, model, computed = Replica(), Model(), []
    for name in NAMES:
        append(replica, model, name, 3)
    replica.save()
    crc32 = known_ids.crc32
    monkeypatch.setattr(known_ids, "crc32", lambda key: computed.append(key) or crc32(key))
    replica.start()
    assert not computed
    model.check(replica.state_machine, NAMES)


def test_every_damaged_byte_of_a_run_is_noticed() -> None:
    replica = Replica()
    model = Model()
    for name in NAMES[:4]:
        append(replica, model, name)
    replica.save()
    path = runs.run_path(DIRECTORY, replica.snapshot[1][0].number)

    def read_all() -> None:
        replica.start()
        model.check(replica.state_machine, NAMES)

    for position in range(replica.disk.open(path).size()):
        replica.disk.flip_bit(path, position)
        with pytest.raises(CorruptLog):
            read_all()
        assert replica.damages.pop()
        replica.disk.flip_bit(path, position)


def test_ids_with_the_same_checksum_are_told_apart(monkeypatch) -> None:
    monkeypatch.setattr(known_ids, "crc32", lambda _: 7)
    run_model(0)


@pytest.mark.parametrize("lowest_rank", range(4))
def test_a_run_stays_until_its_last_row_has_expired(lowest_rank) -> None:
    rows = DiskDict(Replica().backing, runs.key_of_rank, str, cache_share=0)
    rows.put(1, "first")
    rows.put(2, "last")
    while rows.changed:
        assert rows.free_memory()
    rows.lowest_rank = lowest_rank
    rows.step()
    assert rows.get(2) == ("last" if lowest_rank <= 2 else None)
