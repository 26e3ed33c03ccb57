"""Appends to the streams of an event store, and lists, loads and follows them.

A stream's version is its `ETag`, so HTTP's conditions are the expected version of an append.

`following` sends Server-Sent Events. `request_access` gives a request's user and checks its
permissions (`Permission`), and `call.turns.wait()` lets other requests run.
"""

from __future__ import annotations

import hashlib
import itertools
import re
import uuid
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.errors import (
    AegisError,
    InvalidTopic,
    Misuse,
    StreamDeleted,
    TopicNotFound,
    WrongExpectedVersion,
)
from aegis_cluster.event import Event, EventStore, ExpectedVersion
from aegis_cluster.event.event_json import POSITION, event_from_json, event_to_json, events_in
from aegis_cluster.event.names import check_stream
from aegis_cluster.http.access import request_access
from aegis_cluster.http.data import following, shapes
from aegis_cluster.http.data.calls import answer, converted, problem_of
from aegis_cluster.http.data.publishing import WRITE_S
from aegis_cluster.http.responses import Refusal, path_parameter
from aegis_cluster.limits import MIB
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from starlette.responses import Response

    from aegis_cluster.event.subscription import EventSubscription
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.wire.descriptions import TopicInfo

PAGE_BYTES: Final = 4 * MIB
LIST_NAMES: Final = 500
_TAG: Final = re.compile(r'(?:W/)?"?(\d{1,18})"?', re.ASCII)
"""Proxies that compress an answer make its tag a weak one, and shells lose the quotes."""


async def _store(call: HttpCall) -> tuple[EventStore, TopicInfo]:
    """The event store in the path, which is never created here. Raises `TopicNotFound`."""
    info = await call.topic()
    if not info.settings.holds_events:
        raise InvalidTopic(f"Topic {info.name!r} holds messages, not streams of events.")
    return EventStore(call.engine, info.name), info


# ---- one stream


async def append(call: HttpCall) -> Response:
    items = await call.parse_body(Any, or_any=True)
    access = request_access(call.request)
    stream = path_parameter(call.request, "stream")
    expected = _expected(call)
    check_stream(stream)
    seed = await _seed(call, stream)
    ids = (uuid.uuid5(seed, str(number)) for number in itertools.count())
    listed = [fields for item in items for fields in events_in(item)]
    events = converted(listed, lambda fields: _event(fields, next(ids)))
    try:
        store, _ = await _store(call)
    except TopicNotFound:
        store = EventStore(call.engine, call.topic_name)
        creating = Permission(Operation.CREATE, Kind.TOPIC, store.topic)
        access.require(creating, Permission(Operation.CREATE, Kind.CLUSTER))
        await store.info()
        access._replace(need=creating).done("an event store")
    try:
        done = await store.append(stream, events, expected_version=expected, timeout=WRITE_S)
    except AegisError as error:
        problem = problem_of(error, is_write=True)
        has_version = isinstance(error, WrongExpectedVersion) and error.actual >= 0
        return answer(
            problem, problem.error_code, _tag(error.details["actual"]) if has_version else {}
        )
    return answer(shapes.Appended(done.first_version, done.version), 200, _tag(done.version))


async def _seed(call: HttpCall, stream: str) -> uuid.UUID:
    """A repeated request gives its events the same ids, by which the leader knows them."""
    key, producer, number = call.producer()
    if not (key or producer):
        return uuid.uuid4()
    identity = repr(
        (request_access(call.request).caller.user, stream, key or (producer, number))
    ).encode()
    return uuid.UUID(bytes=hashlib.sha256(identity + await call.canonical_body()).digest()[:16])


def _event(fields: Any, default_id: uuid.UUID) -> Event:
    """Convert JSON to an event. An exported event has most of the position fields, which are
    ignored. With only a few, the client probably means to set them, so it gets an error.
    """
    event = event_from_json(fields, default_id)
    position = [name for name in POSITION if name in fields]
    if 0 < len(position) < len(POSITION) // 2:
        raise ValueError(
            f"has {position[0]}, which the store chooses: the path names the stream, and `If-Match`"
            " the expected version"
        )
    return event


def _expected(call: HttpCall) -> int:
    match, none = (call.request.headers.get(name) for name in ("if-match", "if-none-match"))
    if none is None and match in (None, "*"):
        return ExpectedVersion.ANY if match is None else ExpectedVersion.EXISTS
    if (match, none) == (None, "*"):
        return ExpectedVersion.NO_STREAM
    if none is None and (tag := _TAG.fullmatch(match or "")):
        return int(tag[1])
    raise Misuse('Give one condition: `If-Match: "VERSION"`, `If-Match: *` or `If-None-Match: *`.')


def _tag(version: int) -> dict[str, str]:
    return {"etag": f'"{version}"'}


async def load(call: HttpCall) -> Response:
    start = call.number("from_version")
    backwards = call.choice("backwards", "false", "true") == "true"
    limit = call.number("limit")
    limit = shapes.ITEMS_MAX if limit is None else min(limit, shapes.ITEMS_MAX)
    (store, _) = await _store(call)
    stream = path_parameter(call.request, "stream")
    head = await store.describe(stream)
    if head.tombstone:
        raise StreamDeleted(f"The stream {stream!r} is deleted permanently.")
    if not head.exists:
        raise Refusal(404, f"There is no stream {stream!r}.")
    tags = call.request.headers.get("if-match", "*")
    if tags != "*" and str(head.version) not in _TAG.findall(tags):
        raise Refusal(412, f"The stream has the version {head.version}.", _tag(head.version))
    if backwards:  # the tag is to stand for exactly the events that its client has seen
        start = head.version if start is None else min(start, head.version)
    events: list[shapes.StoredEvent] = []
    size = 0
    rest = None
    async for event in store.read(stream, from_version=start, backwards=backwards, limit=limit + 1):
        as_json = _stored(event)
        if as_json.version > head.version:
            break
        if len(events) == limit or size >= PAGE_BYTES:
            rest = as_json.version
            break
        events.append(as_json)
        size += len(exact_json.write(as_json))
    await call.turns.wait()
    return answer(shapes.Loaded(head.version, events, rest), 200, _tag(head.version))


def _stored(event: Event) -> shapes.StoredEvent:
    fields: dict[str, Any] = event_to_json(event) | {"timestamp": event.timestamp}
    stream = event.aggregate_id or ""
    as_json = shapes.StoredEvent(stream=stream, id=event.event_id, type=event.event_type, **fields)
    if as_json.data_as is not None:
        as_json.data = msgspec.UNSET
    if as_json.data_as == "base64":
        as_json.data_base64 = event.data
    return as_json


# ---- many streams


async def _subscription(
    call: HttpCall, streams: str, text: str, *, from_now: bool
) -> tuple[EventStore, TopicInfo, EventSubscription]:
    store, info = await _store(call)
    following.check_width(len(info.partitions))
    position = await following.resumed(call, info, text) if text else None
    if "," in streams and ("*" in streams or not (await store.describe(streams)).exists):
        raise Misuse("`streams` is one name, or one prefix and *. Follow each in its own request.")
    types = call.request.query_params.getlist("type")
    types += [name.strip() for listed in types for name in listed.split(",")]
    subscription = store.subscribe(
        streams,
        event_types=types or None,
        position=position if position and position.offsets else None,
        from_now=from_now and not text,
    )
    subscription.buffer_bytes_max = following.BUFFER_BYTES
    return store, info, await subscription.__aenter__()


async def follow(call: HttpCall) -> following.Items:
    streams = call.request.query_params.get("streams", "*")
    from_now = call.choice("from", "earliest", "latest") == "latest"
    last_id = following.last_id(call)
    store, info, events = await _subscription(call, streams, last_id, from_now=from_now)
    only = None if streams.endswith("*") else await store.partition_of(streams)

    def event_id() -> str:
        """Return the id, without partitions that are not read: retention would pass their
        offsets."""
        checkpoint = events.checkpoint
        return following.id_of(info, checkpoint if only is None else checkpoint.only([only]))

    async def items() -> following.Items:
        async with events:
            event = None
            while True:
                yield event_id(), event and _stored(event)
                event = await events.next(following.RECHECK_INTERVAL_S if event is None else 0)

    return items()


async def names(call: HttpCall) -> Response:
    """A position has the last listed name in hexadecimal digits, which need no quoting."""
    (store, info) = await _store(call)
    query = call.request.query_params
    text = query.get("position", "")
    store_id = following.id_of(info, "")
    try:
        after = bytes.fromhex(
            text.removeprefix(store_id) if text.startswith(store_id) else text and "?"
        )
        last = after.decode()
    except ValueError:
        raise Refusal(
            400, f"{text[:60]!r} is no position of this list; begin without one."
        ) from None
    found = await store.streams(query.get("prefix", ""), after=last, limit=LIST_NAMES + 1)
    streams = [shapes.Stream(listed.stream, listed.version) for listed in found[:LIST_NAMES]]
    rest = store_id + found[-2].stream.encode().hex() if len(found) > LIST_NAMES else None
    return answer(shapes.Streams(streams, rest))
