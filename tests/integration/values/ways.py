"""The tables of the ways into a topic, from one topic to another, and out of one."""

import json
import sqlite3
from contextlib import aclosing, closing
from dataclasses import dataclass, make_dataclass
from datetime import timedelta
from decimal import Decimal
from functools import cache, partial
from typing import Any, NamedTuple
from uuid import UUID

import msgspec
import pyarrow as pa
import pydantic
from pyarrow import parquet

from aegis_cluster.cdc.envelope import RowChange, event_from
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.event import AggregateRoot, Event
from aegis_cluster.schemas.model import Schema, Version
from aegis_cluster.schemas.protobuf.schema import ProtobufSchema
from aegis_cluster.schemas.records import version_record
from aegis_cluster.stream import DatabaseSink, StreamProcessor
from aegis_cluster.stream.aggregates import Reduce
from aegis_cluster.testing import TopologyTestDriver
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.models.reading import Model
from aegis_cluster.wire.models.schema import schema_of
from aegis_cluster.wire.payload import encode_payload
from tests.integration.values.generated import (
    LEAVES,
    Choice,
    Record,
    as_models,
    avro_schema,
    of_pydantic,
    parts_of,
    proto_text,
    python_type,
    rebuilt,
)
from tests.schemas.written import avro

FORMS = ("record", "list", "map", "optional", "union")
MAKERS = {"dataclass": make_dataclass, "struct": msgspec.defstruct, "pydantic": of_pydantic}


@dataclass
class Case:
    """Values of one type, and the topic that has them."""

    site: Any
    way: WayIn
    kind: Record
    values: list
    topic: str
    schema: tuple | None = None

    @property
    def engine(self):
        return self.site.engine

    @property
    def leaves(self):
        return [key for key, kind in self.kind.fields if isinstance(kind, str)]

    async def read(self, make=None):
        kind = make and python_type(self.kind, make)
        return [
            message.payload for message in await self.engine.history(self.topic, 100, type=kind)
        ]

    async def register(self, text, kind):
        self.schema = next(self.site.schema_ids), Schema(text, kind)
        await self.share_schema(self.topic)
        return self.schema[0]

    async def share_schema(self, topic):
        if self.schema is not None:
            await self.engine.create_topic(
                "_schemas", partitions=1, cleanup="compact", exist_ok=True
            )
            key, value = version_record(Version(f"{topic}-value", 1, *self.schema))
            await self.engine.publish("_schemas", value.encode(), key=key)


def exact(value):
    """A form in which 1 is not 1.0, and 9.5 not 9.50."""
    if isinstance(value, dict):
        return {key: exact(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(exact, value))
    return type(value), str(value) if isinstance(value, Decimal) else value


def with_names(values):
    return exact(rebuilt(values, lambda name, fields: fields | {"": name}))


# ---- ways in, and the judges of what they have stored


async def dicts(case):
    await case.engine.publish_many(case.topic, rebuilt(case.values))


async def models(make, case):
    await case.engine.publish_many(case.topic, as_models(case.values, case.kind, make))


async def json_schema(case):
    text = json.dumps(schema_of(Model(python_type(case.kind, make_dataclass))))
    prefix = (await case.register(text, "JSON")).to_bytes(5)
    await case.engine.publish_many(case.topic, [prefix + line for line in json_lines(case)])


def json_lines(case):
    return list(map(msgspec.json.encode, rebuilt(case.values)))


async def posts(case):
    for line in json_lines(case):
        await case.site.http(f"POST /topics/{case.topic}/messages", b'{"payload":%b}' % line)


async def json_file(case):
    (file := case.site.folder / "rows.jsonl").write_bytes(b"\n".join(json_lines(case)))
    await case.site.aegis("publish", case.topic, file)


async def parquet_file(case):
    file = case.site.folder / "rows.parquet"
    parquet.write_table(pa.Table.from_pylist(rebuilt(case.values)), file)
    await case.site.aegis("publish", case.topic, file)


async def captured_rows(case):
    for row in rebuilt(case.values):
        change = RowChange(ChangeSource("shop", "", "t"), "c", (1, 1), 0, {}, after=row)
        envelope = json.loads(change.record_value("shop", 0))
        await case.engine.publish(case.topic, event_from(envelope, None).new_row)


def by_pydantic(case, value, data):
    data = data[5:] if data[0] == 0 else data
    instance = python_type(case.kind, of_pydantic).model_validate_json(data)
    assert exact(rebuilt(instance)) == exact(value)


def in_avro(case, value, number):
    choices = [part for part in parts_of(case.kind) if isinstance(part, Choice)]
    branches = {member.name for choice in choices for member in choice.members}
    named = rebuilt(value, lambda name, fields: (name, fields) if name in branches else fields)
    return avro(avro_schema(case.kind, set()), named, number)


async def avro_records(case):
    number = await case.register(json.dumps(avro_schema(case.kind, set())), "AVRO")
    await case.engine.publish_many(
        case.topic, [in_avro(case, value, number) for value in case.values]
    )


def by_fastavro(case, value, data):
    assert data[5:] == in_avro(case, value, 0)[5:]


@cache
def message_class(kind):
    return ProtobufSchema(proto_text(kind), {}).message_class((0,))


def filled(message, value):
    if not isinstance(value, dict):
        (message.FromTimedelta if isinstance(value, timedelta) else message.FromDatetime)(value)
        return message
    for key, item in value.items():
        is_map = not hasattr(message, "DESCRIPTOR")
        place = message[key] if is_map else getattr(message, key)
        if isinstance(item, list):
            for element in item:
                filled(place.add(), element) if hasattr(place, "add") else place.append(element)
        elif isinstance(item, int | float | str | bytes):
            message.update({key: item}) if is_map else setattr(message, key, item)
        elif item is not None:
            getattr(place, "SetInParent", bool)()
            filled(place, item)
    return message


async def protobuf_messages(case):
    prefix = (await case.register(proto_text(case.kind), "PROTOBUF")).to_bytes(5) + b"\0"
    for value in case.values:
        message = filled(message_class(case.kind)(), value)
        await case.engine.publish(case.topic, prefix + message.SerializeToString())


def by_protobuf(case, value, data):
    kind = message_class(case.kind)
    assert kind.FromString(data[6:]) == filled(kind(), value)


class WayIn(NamedTuple):
    """declares: the topic says what its types are. is_plain: readers need no type to get them."""

    write: Any
    judge: Any = by_pydantic
    leaves: tuple = tuple(LEAVES)
    forms: tuple = FORMS
    declares: bool = True
    is_plain: bool = False


WITHOUT_DURATIONS = tuple(name for name, leaf in LEAVES.items() if leaf.avro)
IN_PROTOBUF = tuple(name for name, leaf in LEAVES.items() if leaf.proto)
WAYS_IN = {
    "dict": WayIn(dicts, is_plain=True),
    **{name: WayIn(partial(models, make)) for name, make in MAKERS.items()},
    "feed": WayIn(captured_rows, leaves=WITHOUT_DURATIONS, forms=(), is_plain=True),
    "avro": WayIn(avro_records, by_fastavro, WITHOUT_DURATIONS),
    "protobuf": WayIn(protobuf_messages, by_protobuf, IN_PROTOBUF, FORMS[:-1]),
    "json schema": WayIn(json_schema),
    "http": WayIn(posts, declares=False),
    "json file": WayIn(json_file, declares=False),
    "parquet file": WayIn(parquet_file, forms=()),
}


# ---- ways to another topic


async def piped(words, case, target):
    file = case.site.folder / "messages"
    file.write_bytes(await case.site.aegis(*words, case.topic, "--json"))
    await case.site.aegis("publish", target, file, "--format", "messages")


async def followed_and_posted(case, target):
    path, messages = f"/topics/{case.topic}/messages?from=earliest", []
    async with aclosing(case.site.visitor.follow(path)) as blocks:
        while len(messages) < len(case.values):
            messages += filter(None, [(await anext(blocks))["data"]])
    await case.site.http(f"POST /topics/{target}/messages", messages)


async def printed_and_posted(case, target):
    for line in (await case.site.aegis("find", case.topic, "--json")).splitlines():
        await case.site.http(f"POST /topics/{target}/messages", line)


async def edited(case, target):
    for offset, value in enumerate(case.values):
        shown = await case.site.http(f"GET /ui/api/topics/{case.topic}/messages/0/{offset}")
        value["note"] += " (edited)"
        text = json.dumps(json.loads(shown.json["json"]) | {"note": value["note"]})
        like = {"topic": case.topic, "partition": 0, "offset": offset}
        await case.site.http(f"POST /ui/api/topics/{target}/messages", {"like": like, "json": text})


WAYS_THROUGH = {
    "find | publish": partial(piped, ["find"]),
    "consume | publish": partial(piped, ["consume", "--from", "0", "--to-end"]),
    "find | http": printed_and_posted,
    "http | http": followed_and_posted,
    "edit": edited,
}


# ---- ways out


async def stored_bytes(case):
    for value, payload in zip(case.values, await case.read(), strict=True):
        case.way.judge(case, value, encode_payload(payload)[0])
        assert not case.way.is_plain or exact(payload) == exact(value)


async def typed(make, case):
    assert with_names(await case.read(make)) == with_names(case.values)


async def both_forms(case):
    """What a reader gets, as dicts and as models, each with the type that reads it."""
    read = await case.read(make_dataclass)
    return [(rebuilt(read), None), (read, type(read[0]))]


async def processor(case):
    for values, kind in await both_forms(case):
        app, kept = StreamProcessor(None, "app"), []
        rows = app.source("in", type=kind)
        for key in (keys := case.leaves[1:4]):
            rows.key_by(key).aggregate(Reduce(lambda first, _: first)).peek(kept.append).map(
                rebuilt
            ).sink("out")
        driver = TopologyTestDriver(app)
        for _ in range(2):
            driver.pipe("in", values[0])
            driver.crash()
        assert with_names(kept) == with_names(values[:1]) * 2 * len(keys)
        assert exact([message.payload for message in driver.read("out")]) == exact(rebuilt(kept))


class Everything(AggregateRoot):
    def apply(self, event):
        self.last = event.metadata


async def events(case):
    store = case.site.store
    for values, kind in await both_forms(case):
        stream = f"s{next(case.site.numbers)}"
        await store.append(stream, [Event("Made", value, rebuilt(value)) for value in values])
        got = [event.data_as(kind) if kind else event.data for event in await store.load(stream)]
        assert with_names(got) == with_names(values)
    await store.snapshot(stream, await store.load_aggregate(stream, Everything))
    assert exact((await store.load_aggregate(stream, Everything)).last) == exact(case.values[-1])


async def database(case):
    connect, keys = partial(sqlite3.connect, case.site.folder / f"{case.topic}.db"), case.leaves
    rows = [
        [getattr(instance, key) for key in keys] for instance in await case.read(make_dataclass)
    ]
    with closing(connect()) as db:
        db.execute(f"CREATE TABLE t ({', '.join(keys)})")
        sink = DatabaseSink(connect, f"INSERT INTO t VALUES ({', '.join('?' * len(keys))})", None)
        assert await sink.write(rows) == {}
        judge = pydantic.TypeAdapter(list[tuple[*map(type, rows[0])]])
        got = judge.validate_python(db.execute("SELECT * FROM t").fetchall())
    assert got == [tuple(value[key] for key in keys) for value in case.values]


def assert_cell(got, value):
    """A column has the fields of all rows, and its own forms of maps, UUIDs and durations."""
    if isinstance(value, dict):
        got = dict(json.loads(got) if got == "{}" else got)
        assert got.pop("@type", None) in (None, getattr(value, "name", None))
        for key in got.keys() | value.keys():
            assert_cell(got.get(key), value.get(key))
    elif isinstance(value, list):
        for pair in zip(got, value, strict=True):
            assert_cell(*pair)
    elif isinstance(got, pa.MonthDayNano):
        assert (got.months, timedelta(got.days, 0, got.nanoseconds // 1000)) == (0, value)
    else:
        assert got == value or (isinstance(value, UUID) and got == str(value))


async def arrow(case):
    table = await case.engine.to_arrow(case.topic, list(dict(case.kind.fields)))
    assert_cell(table.to_pylist(), case.values)


async def sql(case):
    columns = ", ".join(f"max({key}) AS {key}" for key in case.leaves)
    largest = {key: max(value[key] for value in case.values) for key in case.leaves}
    table = await case.engine.sql(f"SELECT {columns} FROM {case.topic}")
    assert_cell(table.to_pylist(), [largest])


async def sql_command(case):
    flat = Record("Flat", tuple(field for field in case.kind.fields if field[0] in case.leaves))
    query = f'SELECT {", ".join(case.leaves)} FROM {case.topic} ORDER BY "offset"'
    lines = (await case.site.aegis("sql", query, "--json")).splitlines()
    rows = [exact_json.read(line) for line in lines]
    for row, value in zip(rows, case.values, strict=True):
        row = {
            key: value["base64"] if isinstance(value, dict) else value for key, value in row.items()
        }
        instance = Model(python_type(flat, make_dataclass)).decode(exact_json.write(row))
        assert rebuilt(instance) == {key: value[key] for key in case.leaves}


async def search(case):
    wanted = {key: case.values[0][key] for key in case.leaves}
    assert [message.offset for message in await case.engine.find(case.topic, fields=wanted)] == [0]


WAYS_OUT = {
    "stored bytes": stored_bytes,
    **{f"type={name}": partial(typed, make) for name, make in MAKERS.items()},
    "processor": processor,
    "events": events,
    "database": database,
}
WAYS_OUT_IF_DECLARED = {"arrow": arrow, "sql": sql, "aegis sql": sql_command, "search": search}
