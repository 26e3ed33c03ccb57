"""Whole batches give exactly what their records give one at a time, without any shortcut."""

import asyncio
import json
import random
import tracemalloc
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest

from aegis_cluster.client.read import message_batch
from aegis_cluster.errors import Corruption
from aegis_cluster.stream import Avg, Count, Hopping, Max, Min, StreamProcessor, Sum, Tumbling
from aegis_cluster.stream.errors import ProcessingFailed
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.operators import join_steps, source_step, window_steps
from aegis_cluster.stream.runtime.needed_fields import needed_fields
from aegis_cluster.stream.runtime.task import Task
from aegis_cluster.stream.stores.state import MemoryStore
from aegis_cluster.wire import payload
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.models.reading import Model
from aegis_cluster.wire.payload import IS_JSON, IS_TEXT, KEY_HEADER, encode_payload
from aegis_cluster.wire.records import Record, RecordColumns

NUMBERS = [
    lambda rng: rng.randrange(-9, 9),
    lambda rng: rng.uniform(-1, 1) * 10 ** rng.randrange(-30, 16),
    lambda rng: rng.choice([1, 1.0, 0, 0.0, -0.0]),
    lambda rng: rng.choice([2**53, 1 - 2**53, 3, 3, 0.1, 1e15, -1e15]),
]
ODD = [None, "x", True, [1], {}, 2**53 + 1, 10**200, 1.7e308, -1.7e308, "2020-01-01T00:00"]
TEXTS = [
    *(b'"\xff"', '"é"'.encode(), b'"\\ud800"', b'"\0"', b"NaN", b"1e999", b"01", b"1" * 5_000),
    *(b"[" * depth + b"]" * depth for depth in (63, 64)),
    *(b'{"a":' * depth + b"1" + b"}" * depth for depth in (63, 64)),
]


@dataclass
class Sale:
    at: Any
    n: Any
    m: Any = None


class Doubled(Sum):
    def add(self, state, value):
        return super().add(super().add(state, value), value)


def spoiled(rng, value, headers):
    data, field = json.dumps(value).encode(), rng.choice(["at", "n", "n", "m"])
    lacking = json.dumps({name: value[name] for name in value if name != field}).encode()
    name = rng.choice([b"n", b"\\u006e", b"other", b"other", b"other"])
    more = b',"%s":%s}' % (name, rng.choice(TEXTS))
    return rng.choice(
        [
            *[(json.dumps(value | {field: rng.choice(ODD)}).encode(), headers)] * 3,
            *[(data[:-1] + more, headers)] * 3,
            (rng.choice([lacking, lacking[:-1] + b',"n":1}']), headers),
            (rng.choice([None, b"", b"5", data[:-1], data * 2, b"\0\0\0\0\1" + data]), headers),
            (data, rng.choice([[], [IS_TEXT], [IS_TEXT, IS_JSON], [IS_JSON, (KEY_HEADER, b"b")]])),
            encode_payload(value | {"n": Decimal("1.10")}),
            encode_payload(Sale(value["at"], 2)),
        ]
    )


def batches(rng, headers, unit):
    number, faults, jitter = rng.choice(NUMBERS), rng.choice([0, 0.03, 0.2]), rng.choice([0, 9])
    shown = rng.choice([float, int, lambda at: moment_of(int(at * 1000)).isoformat()])
    keys, records = rng.choice([[b"a", b"b"], [b"a", None, b"\xff"]]), []
    for offset in range(150):
        at = 1_711_600_000 + (offset / 4 - rng.uniform(0, jitter)) * unit
        value = {"at": shown(at), "n": number(rng), "m": rng.choice([None, 1]), "note": "x"}
        stored = json.dumps(value).encode(), headers
        if rng.random() < faults:
            stored = spoiled(rng, value, headers)
        records.append(Record(offset, int(at * 1000), rng.choice(keys), *stored))
        if rng.random() < 0.1:
            yield RecordColumns.of(records)
            records = []


def topology_of(rng, model, unit):
    app = StreamProcessor(None, "app")
    stream = app.source("in", timestamp=rng.choice(["at", "at", None]), type=model)
    parts = [Sum("n"), Avg("n"), Min("n"), Max("n"), Count(), Count("m"), Doubled("n")]
    parts += [Sum(lambda value: value["n"] * 2), Count(lambda value: value.get("m"))]
    aggregate = rng.choice([*parts, *[dict(zip("abc", rng.sample(parts, 3), strict=True))] * 3])
    match rng.randrange(10):
        case 0:
            stream = stream.filter(lambda value: "'x'" in repr(value))
        case 1:
            stream, aggregate = stream.map(lambda value: value["n"]), Sum()
        case 2:
            stream.sink("copy")
        case 3 | 4:
            stream.aggregate(aggregate).sink("running")
        case 5:
            stream = stream.filter(lambda value: value.get("m") is None)
    kinds = ["10s", Hopping("10s", "4s"), Tumbling("10s", offset="3500ms")]
    kind = rng.choice(kinds) if unit == 1 else Tumbling("1d", zone="Europe/Berlin")
    early = {"early": lambda early: early.sink("early"), "every": f"{3 * unit}s"}
    options = rng.choice([{}, {}, early, {"late": lambda late: late.sink("late")}])
    stream.window(kind, rng.choice(["0s", "4s"])).aggregate(aggregate, **options).sink("out")
    return app.topology


def taken(task):
    output = task.take()
    sent = [
        (
            node.name,
            batch.keys,
            batch.values,
            batch.times,
            batch.marks,
            batch.origins,
            batch.windows,
        )
        for node, _, batch, *_ in output.sent
    ]
    return sent, output.dead, output.counts, output.dropped, task.time.watermark


def queried(task):
    try:
        return task.query("a")
    except (ArithmeticError, ValueError) as error:  # a sum has overflowed
        return error


async def history(seed):
    """Everything that can be seen of a task, as text, so that 1 is not 1.0."""
    rng, store, seen = random.Random(seed), MemoryStore(), []
    model, unit = rng.choice([None, None, None, dict, Sale]), rng.choice([1, 1, 1, 10_000])
    topology, on_error = topology_of(rng, model, unit), rng.choice(["stop", *["dead_letter"] * 7])
    task = Task(topology, "in", 0, store, on_error=on_error)
    try:
        for columns in batches(rng, rng.choice([[], [IS_JSON]]) if model else [IS_JSON], unit):
            block = message_batch.Block(task.source, columns)
            while not block.is_empty:
                try:
                    await task.process(block.take_rest(None, needed_fields(topology).get("in")))
                except Corruption as error:
                    seen.append(error)
                    block.at += 1
            seen += [taken(task), rng.random() < 0.2 and queried(task)]
            if rng.random() < 0.3:
                seen.append(sorted(task.save()))
                if rng.random() < 0.5:
                    task = Task(topology, "in", 0, store, on_error=on_error)
        await task.close()
        seen.append(taken(task))
    except ProcessingFailed as error:
        seen.append(error)
    return list(map(repr, seen))


def one_at_a_time(patch):
    patch.setattr(payload, "read_all", lambda *_: None)
    patch.setattr(
        message_batch, "decode_keys", lambda *all_: [*map(payload.decode_key, *all_, strict=False)]
    )
    patch.setattr(Model, "plain_reader", lambda *_: None)
    patch.setattr(source_step, "all_milliseconds", lambda *_: None)
    patch.setattr(window_steps, "batch_aggregator_of", lambda _: None)
    patch.setattr(join_steps, "batch_aggregator_of", lambda _: None)
    never = property(lambda _: False, lambda *_: None)
    patch.setattr(window_steps.AlignedStep, "_is_simple", never, raising=False)


@pytest.mark.sampled
@pytest.mark.parametrize("first_seed", range(0, 2_000, 200))
def test_batches_give_what_single_records_give(first_seed, monkeypatch):
    monkeypatch.setattr(window_steps, "STREAM_TERMS_MAX", 60)
    monkeypatch.setattr(window_steps, "STREAM_BATCH_TERMS_MAX", 20)
    for seed in range(first_seed, first_seed + 200):
        together = asyncio.run(history(seed))
        with monkeypatch.context() as patch:
            one_at_a_time(patch)
            assert together == asyncio.run(history(seed)), f"seed {seed}"


@pytest.mark.parametrize(("keys", "absorbed"), [(3, 97), (100, 0)])
def test_a_sum_decodes_its_fields_and_takes_up_each_state_once(keys, absorbed):
    app = StreamProcessor(None, "app")
    app.source("in", timestamp="at").window("1m", grace=0).aggregate(Sum("n")).sink("out")
    task, stored = Task(app.topology, "in", 0, MemoryStore()), encode_payload(Sale(1, 0.5, "x"))
    columns = RecordColumns.of([Record(at, 0, b"%d" % (at % keys), *stored) for at in range(100)])
    fields = needed_fields(app.topology)["in"]
    batch = message_batch.Block(task.source, columns).take_rest(None, fields)
    asyncio.run(task.process(batch))
    assert copy_value(batch.values[0]) == {"at": 1, "n": 0.5}
    assert task.absorbed(100) == absorbed


@pytest.mark.parametrize("before", [0, 1])
def test_memory_does_not_grow_with_records_times_windows(before, monkeypatch):
    monkeypatch.setattr(window_steps, "STREAM_BATCH_TERMS_MAX", 20_000)
    app = StreamProcessor(None, "app")
    app.source("in").window(Hopping("200s", "1s"), grace=0).aggregate(Count()).sink("out")
    task = Task(app.topology, "in", 0, MemoryStore())
    columns = RecordColumns.of([Record(at, 10**9, b"a", b"", []) for at in range(1_000)])
    block = message_batch.Block(task.source, columns)
    if before:
        asyncio.run(task.process(block.take_rest(before)))
    tracemalloc.start()
    try:
        asyncio.run(task.process(block.take_rest()))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 200 * 1_000 * 8
    asyncio.run(task.close())
    assert [n for sent in task.take().sent for n in sent.batch.values] == [1_000] * 200


@pytest.mark.parametrize("field", ["n", 'a"b', "a.b", "é", "", "getters"])
def test_damage_in_fields_that_are_skipped_is_found(field):
    def outcome(decode):
        try:
            return decode()[field]
        except (Corruption, KeyError, TypeError) as error:
            return repr(error)

    rng = random.Random(field)
    whole = json.dumps({"a": [-1.5e30, {"b": "é\n😀"}, True, None], field: 1, "c": "d"}).encode()
    for _ in range(1_000):
        at, odd = rng.randrange(len(whole)), rng.choices(b'\0\t\xff "\\,:[]{}-+.0eud', k=2)
        text = whole[:at] + bytes(odd[: rng.randrange(3)]) + whole[at + rng.randrange(3) :]
        some = outcome(
            lambda t=text: payload.decode_payloads([t], [[IS_JSON]], frozenset([field]))[0]
        )
        assert some == outcome(lambda t=text: payload.decode_payload(t, [IS_JSON])), text
