"""What passes through HTTP is not rewritten, and nothing that a caller says is ignored."""

import io
import json
from contextlib import closing
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from urllib.parse import urlencode

import fastavro
import pytest

from aegis_cluster.event import Event, EventStore
from aegis_cluster.event.event_json import event_from_json, event_to_json
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.partitioner import partition_for
from tests.http.test_dashboard import ask, found, look
from tests.http.test_data import MESSAGES, STREAMS, open_door, stored

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.slow]

DIGITS = b'{"2":1.123456789012345678,"1":[19.90,1E5,1e-400,123456789012345678901234567890]}'
TYPED = {"sum": Decimal("9.50"), "on": date(2026, 3, 1), "raw": [b"\xff"]}
SEND = "POST /ui/api/topics/t/messages"


async def followed(client, path, count):
    reader, writer = await client.send(f"GET {path}")
    with closing(writer):
        return [await reader.readuntil(b"data: ") and await reader.readline() for _ in range(count)]


def test_messages_keep_digits_types_and_partitions_from_a_reader_to_a_writer():
    async def test(site, client):
        await client(f"POST {MESSAGES}", b'{"payload":%b,"key":"k"}' % DIGITS)
        await site.engine.publish_many("t", [TYPED, TYPED["sum"]], ["k", "k"])
        other = 1 - partition_for(b"k", 2)
        await client(f"POST {MESSAGES}", {"payload": 1, "key": "k", "partition": other})
        lines = await followed(client, f"{MESSAGES}?from=earliest", 4)
        assert DIGITS in b"".join(lines)
        for name, count in (("same", 2), ("more", 7)):
            await site.engine.create_topic(name, partitions=count)
            assert (await client(f"POST /topics/{name}/messages", b"".join(lines))).status == 200
        copies = await followed(client, "/topics/same/messages?from=earliest", 4)
        assert {line.replace(b'"same"', b'"t"') for line in copies} == set(lines)
        moved = await site.engine.find("more")
        assert {message.partition for message in moved} == {partition_for(b"k", 7)}
        assert [m.payload for m in moved if m.payload != 1][1:] == [TYPED, TYPED["sum"]]

    open_door(test)


def test_events_go_from_http_to_commands_and_back():
    def content(event):
        return event.event_type, event.data, event.metadata, event.event_id

    async def test(site, client):
        store = EventStore(site.engine, "e", partitions=1)
        await store.append("a", [Event("T", TYPED, TYPED), Event("B", b"\xff")])
        await client(
            f"POST {STREAMS}/a", b'{"type":"D","data":%b,"metadata":%b}' % (DIGITS, DIGITS)
        )
        page = await client(f"GET {STREAMS}/a")
        assert page.text.count(DIGITS.decode()) == 2
        with exact_json.exact_numbers():
            printed = exact_json.write([event_to_json(event) for event in await store.load("a")])
        for name, body in (("page", page.text.encode()), ("printed", printed)):
            copy = EventStore(site.engine, name, partitions=1)
            await copy.info()
            assert (await client(f"POST /topics/{name}/streams/b", body)).status == 200
            assert [*map(content, await copy.load("b"))] == [*map(content, await store.load("a"))]
        first = page.json["events"][0]
        assert str(event_from_json(first | {"id": None}).event_id) != first["id"]
        for wrong in (first | {"type": "Other"}, {"type": "A", "version": 0}):
            assert (await client(f"POST {STREAMS}/c", wrong)).status == 400
        for seq, version in ((1, 3), (1, 3), (2, 4)):
            done = await client(
                f"POST {STREAMS}/a", {"type": "A"}, producer_id="p", producer_seq=seq
            )
            assert done.json["version"] == version

    open_door(test)


def test_another_body_under_a_used_number_is_refused_also_for_who_may_only_write():
    async def test(site, admin):
        await site.engine.create_topic("t", partitions=1)
        writer, message = await site.user("writer", "write topic t"), {"payload": 1}
        changes = {"payload": 2}, {"headers": {"h": ""}}, {"timestamp": "2030-01-01T00:00:00Z"}
        for body in (
            message,
            *(message | change for change in changes),
            [message, message],
            message,
        ):
            answer = await writer(f"POST {MESSAGES}", body, producer_id="p", producer_seq=1)
            wanted = (200, False) if body == message else (409, True)
            assert (answer.status, "Producer-Seq" in answer.text) == wanted
        assert await stored(admin) == 1

    look(test)


def test_parameters_and_headers_are_obeyed_or_refused_unless_they_are_harmless():
    message, event = {"payload": 1}, {"type": "A"}
    follows = "stream=a streams=a&streams=b streams=a,b types=A tpye=A fromVersion=1 limit=1"

    async def test(site, client):
        await EventStore(site.engine, "e", partitions=1).append("a", Event("A"))
        for line, body, headers in [
            *((f"GET /topics/e/events?{query}", None, {}) for query in follows.split()),
            *((f"POST {MESSAGES}?{n}=1", message, {}) for n in ("delay", "key", "timestamp")),
            *((f"POST {MESSAGES}", message, {n: "1"}) for n in ("if_match", "x_idempotency_key")),
            *((f"POST {MESSAGES}", message | more, {}) for more in ({"topic": "u"}, {"offset": 1})),
            (f"POST {STREAMS}/a?expected_version=0", event, {}),
            (f"POST {STREAMS}/a", event, {"if_match": "0", "If_Match": "1"}),
            (f"POST {STREAMS}/a", event, {"producer_id": "p"}),
            *((f"DELETE /subjects/s?{q}", None, {}) for q in ("permanent=1", "permanant=true")),
            ("GET /subjects?limit=few", None, {}),
        ]:
            assert (await client(line, body, **headers)).status == 400, (line, headers)
        assert await stored(client) == 0
        assert (await client(f"GET {STREAMS}/a", if_match='"7"')).status == 412
        harmless = "_=1&_=2&t=1&ts=1&v=2&cb=3&nocache&1767225600&utm_source=a&rand=1&request_id=1"
        usual = {"x_request_id": 1, "cache_control": "no-cache", "x_api_key": 1, "traceparent": 1}
        assert (await client(f"POST {MESSAGES}?{harmless}", message, **usual)).status == 200
        for path in ("/subjects", f"{STREAMS}/a", MESSAGES):
            answer = await client(f"GET {path}?{harmless}&timestamp=1", if_none_match="1", **usual)
            assert answer.status == 200
        assert b'"A"' in (await followed(client, "/topics/e/events?type=A,B", 1))[0]

    open_door(test)


def record(name, **fields):
    listed = [{"name": each, "type": kind} for each, kind in fields.items()]
    return {"type": "record", "name": name, "fields": listed}


def test_the_dashboard_publishes_in_the_schema_of_the_topic_and_searches_by_its_types():
    money = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
    schema = record("Entry", sum=money, event=[record("In", n="long"), record("Out", n="long")])

    def entry(amount):
        return json.dumps({"sum": amount, "event": {"@type": "Out", "n": 1}})

    async def test(site, admin):
        await site.engine.create_topic("t", partitions=1)
        for part, each in (("value", schema), ("key", "long")):
            await admin(f"POST /subjects/t-{part}/versions", {"schema": json.dumps(each)})
        for draft in ({"json": entry("9.50")}, {"text": entry(100)}):
            await ask(admin, "POST /topics/t/messages", draft | {"key": "7"})
        for draft in ({"json": "{}"}, {"text": "a"}, {"payload": 1}, {"json": "null", "key": "a"}):
            assert (await admin(SEND, draft)).status == 400, draft
        writer = await site.user("writer", "write topic t")
        assert (await writer(SEND, {"json": entry(1)})).status == 403
        line = await ask(admin, "/topics/t/messages/0/0")
        assert (await writer(SEND, line)).status == 200
        line["decoded"]["sum"] = "1250.00"
        assert "differs" in (await admin(f"POST {MESSAGES}", line)).text
        line |= {"json": None, "decoded_key": "8"}
        assert [(await who(f"POST {MESSAGES}", line)).status for who in (writer, admin)] == [
            400,
            200,
        ]
        last = (await site.engine.find("t"))[-1].stored
        data = io.BytesIO(last.payload[5:])
        assert (last.key, fastavro.schemaless_reader(data, schema, return_record_name=True)) == (
            b"\0\0\0\0\2\x10",
            {"sum": Decimal(1250), "event": ("Out", {"n": 1})},
        )
        for field, offsets in (("sum=100", [1]), ("sum > 20", [1, 3]), ("sum!=9.5", [1, 3])):
            query = urlencode({"field": field})
            assert await found(admin, f"/topics/t/search?{query}", "offset") == offsets
        (remark,) = (await ask(admin, "/topics/t/search?field=smu%3D1"))[-1]["end"]["remarks"]
        assert "No message" in remark
        for query in ("from=1767225600", "until=1701011211000", "fields=a", "key=a&key=b"):
            assert (await admin(f"GET /ui/api/topics/t/search?{query}")).status == 400

    look(test)


@dataclass
class Order:
    n: int


def test_the_dashboard_frames_json_and_protobuf_as_the_topics_readers_expect():
    protobuf = 'syntax = "proto3"; message A { string s = 1; } message B { int32 n = 1; }'

    async def test(site, admin):
        for name, kind, text in (("j", "JSON", '{"required": ["n"]}'), ("p", "PROTOBUF", protobuf)):
            await admin(
                f"POST /subjects/{name}-value/versions", {"schema": text, "schemaType": kind}
            )
        head = b"\0\0\0\0\2\2\2"
        wanted = {"j": b'\0\0\0\0\1{"n":3}', "p": head + b"\x08\3", "model": {"n": 3}}
        for name in (*wanted, "t"):
            await site.engine.create_topic(name, partitions=1)
        await site.engine.register_schema("model", Order)
        for name in "pt":
            await site.engine.publish(name, head + b"\x08\1")
        for name, payload in wanted.items():
            line = f"POST /ui/api/topics/{name}/messages"
            assert [(await admin(line, {"payload": {n: 3}})).status for n in "xn"] == [400, 200]
            assert (await site.engine.find(name))[-1].stored.payload == payload
        assert "no subject t-value" in (await admin(SEND, {"json": "{}"})).text

    look(test)


def test_an_edit_keeps_digits_and_the_partition_and_a_search_the_order():
    async def test(site, admin):
        engine, odd = site.engine, (partition_for(b"k", 3) + 1) % 3
        await engine.create_topic("t", partitions=3)
        await engine.create_topic("dead", partitions=1)
        headers = {"aegis-dead-letter-topic": "t", "aegis-dead-letter-partition": str(odd)}
        await engine.publish("dead", DIGITS, key="k", headers=headers)
        text = (await ask(admin, "/topics/dead/messages/0/0"))["json"]
        like = {"like": {"topic": "dead", "partition": 0, "offset": 0}}
        assert (await admin(SEND, like | {"json": text[:-1]})).status == 400
        await admin(SEND, like | {"json": text.replace('"2"', '"3"')})
        (mended,) = await engine.find("t")
        assert (mended.partition, mended.payload) == (odd, DIGITS.replace(b'"2"', b'"3"'))
        for second in (9, 5):
            message = {"payload": 1, "partition": odd, "timestamp": f"2099-01-01T00:00:0{second}Z"}
            await admin(f"POST {MESSAGES}", message)
        for end in ("first", "last"):
            assert await found(admin, f"/topics/t/search?{end}=9", "offset") == [0, 1, 2]

    look(test)
