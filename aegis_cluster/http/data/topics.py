"""HTTP handlers that list and describe topics, and stream their messages as Server-Sent Events.

An event's id is a `Checkpoint`, with a `Point` for each partition: an offset, and a fingerprint of
its batch that reveals a rolled-back log. `request_access` gives a request's user and permissions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aegis_cluster.client.message_json import message_to_json
from aegis_cluster.client.read.checkpoint import Checkpoint, Point
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.search import message_of
from aegis_cluster.errors import Misuse
from aegis_cluster.http.access import request_access
from aegis_cluster.http.data import following
from aegis_cluster.http.data.calls import answer, whole
from aegis_cluster.http.data.shapes import Partition, Topic
from aegis_cluster.ids import is_internal_topic
from aegis_cluster.security.acl.model import Kind, Operation

if TYPE_CHECKING:
    from starlette.responses import Response

    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.wire.descriptions import TopicInfo


async def names(call: HttpCall) -> Response:
    cluster = call.engine.cluster
    visit = request_access(call.request)
    await cluster.catch_up(None, call.engine.deadline(None))
    listed = (name for name in sorted(cluster.metadata.topics) if not is_internal_topic(name))
    return answer([name for name in listed if visit.permits(Operation.DESCRIBE, Kind.TOPIC, name)])


async def describe(call: HttpCall) -> Response:
    info = await call.topic()
    ends = await list_offsets(call.engine.cluster, info.name, call.engine.deadline(None))
    partitions = [Partition(n, end.log_start, end.high_watermark) for n, end in ends.items()]
    return answer(Topic(info.name, info.settings.kind, partitions))


async def follow(call: HttpCall) -> following.Items:
    from_now = call.choice("from", "latest", "earliest") == "latest"
    as_text = call.choice("bytes", "base64", "text") == "text"
    info = await call.topic()
    listed = call.request.query_params.get("partitions")
    chosen = None if listed is None else {whole(part, "partitions") for part in listed.split(",")}
    if chosen and max(chosen) >= len(info.partitions):
        raise Misuse(f"{info.name} has the partitions 0 to {len(info.partitions) - 1}.")
    following.check_width(len(chosen or info.partitions))
    numbers = chosen or range(len(info.partitions))
    start = Checkpoint()
    if text := following.last_id(call):
        start = await following.resumed(call, info, text)
    elif from_now:
        ends = await list_offsets(call.engine.cluster, info.name, call.engine.deadline(None))
        now = Checkpoint.of({number: end.last_stable_offset for number, end in ends.items()})
        start = await following.checked(call, info, now.only(numbers))
    if text and not chosen:  # messages may have expired in partitions that were added since
        added = Checkpoint.of({number: 0 for number in numbers if number not in start.points})
        await following.checked(call, info, added)
    return _messages(call, info, chosen, start.only(numbers), as_text=as_text)


async def _messages(
    call: HttpCall, info: TopicInfo, chosen: set[int] | None, start: Checkpoint, *, as_text: bool
) -> following.Items:
    """A partition without an offset, such as a new one, is read from its beginning."""
    cluster = call.engine.cluster
    name = info.name
    points = dict(start.points)
    fetcher = Fetcher(cluster, required=[name])
    fetcher.buffer_bytes_max = following.BUFFER_BYTES
    try:
        fetcher.add_at(info, start)
        while True:
            known = await cluster.topic(name, call.engine.deadline(None))
            if known.identity != info.identity:
                raise cluster.topic_gone_error(name)
            if len(points) < len(wanted := chosen or range(len(known.partitions))):
                following.check_width(len(wanted))
                new = await following.checked(call, known, Checkpoint(), {*wanted} - points.keys())
                fetcher.add_at(known, new)
                points |= new.points
            yield following.id_of(info, Checkpoint(points)), None
            if fetched := await fetcher.next_batches(
                cluster.deadline_in(following.RECHECK_INTERVAL_S)
            ):
                number = fetched[0].partition
                for batch in fetched[1]:
                    points[number] = Point(-1, batch.fingerprint)  # only this offset differs
                    before, _, after = following.id_of(info, Checkpoint(points)).partition("-1")
                    for record in batch.records():
                        shown = _shown(message_of(name, number, record), as_text=as_text)
                        yield f"{before}{record.offset + 1}{after}", shown
                    points[number] = Point(batch.last_offset + 1, batch.fingerprint)
    finally:
        await fetcher.close()


def _shown(message: ReceivedMessage, *, as_text: bool) -> dict[str, Any]:
    """A `StoredMessage`, whose time has no fraction or one of six digits."""
    fields = message_to_json(message, is_exact=not as_text)
    fields["timestamp"] = fields["timestamp"].replace("Z", "000Z").replace(".000000", "")
    return fields
