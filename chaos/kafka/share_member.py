"""A member of a share group at one broker, which sends its requests one by one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from aegis_cluster.kafka.messages import share as wire
from aegis_cluster.kafka.messages import topics as admin
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.layout import batch_header

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    Said = Mapping[tuple[bytes, int], Mapping[int, int]]
    """For each partition, the type of acknowledgement of some offsets."""

GROUP: Final = 32
"""The type of resource."""


def configure(
    group: str, configs: Mapping[str, str | None]
) -> admin.IncrementalAlterConfigsRequest:
    """configs: None removes one."""
    steps = [
        admin.IncrementalAlterableConfig(name, int(value is None), value)
        for name, value in configs.items()
    ]
    resource = admin.IncrementalAlterConfigsResource(GROUP, group, steps)
    return admin.IncrementalAlterConfigsRequest([resource])


def topics_with(said: Said) -> list[wire.ShareTopic]:
    topics: dict[bytes, list[wire.SharePartition]] = {}
    for (topic, number), types in said.items():
        batches = [wire.AcknowledgementBatch(at, at, [types[at]]) for at in sorted(types)]
        topics.setdefault(topic, []).append(wire.SharePartition(number, batches))
    return [wire.ShareTopic(*row) for row in topics.items()]


def acquired_in(row: wire.ShareFetchedPartition) -> Iterator[tuple[int, int, bytes | None]]:
    """Yield the offset, delivery count and value of each record. A gap has the value None."""
    values, data = {}, memoryview(row.records)  # type: ignore[arg-type]
    while data:
        header = batch_header(data)
        for record in () if header.is_control else decode_batch(data[: header.size]):
            values[record.offset] = record.value or b""
        data = data[header.size :]
    for run in row.acquired_records:
        for offset in range(run.first_offset, run.last_offset + 1):
            yield offset, run.delivery_count, values.get(offset)


class ShareMember:
    """ask: returns the response to a request. partitions: its assignment."""

    def __init__(self, ask: Callable[[Any], Any], group: str, name: str) -> None:
        self.ask, self.group, self.name = ask, group, name
        self.epoch = self.session_epoch = 0
        self.partitions: list[tuple[bytes, int]] = []

    def beat(self, topics: Sequence[str] | None = None, **changes: Any) -> Any:
        request = wire.ShareGroupHeartbeatRequest(self.group, self.name, self.epoch, None, topics)
        response = self.ask(replace(request, **changes))
        if not response.error_code:
            self.epoch = max(0, response.member_epoch)
        if response.assignment is not None:
            rows = response.assignment.topic_partitions
            self.partitions = sorted((row.topic_id, at) for row in rows for at in row.partitions)
        return response

    def fetch(self, said: Said | None = None, **changes: Any) -> Any:
        fields: dict[str, Any] = {
            "max_records": 500,
            "batch_size": 500,
            "min_bytes": 1,
            "topics": topics_with({key: {} for key in self.partitions} | dict(said or {})),
        }
        return self._in_session(wire.ShareFetchRequest, fields | changes)

    def acknowledge(self, said: Said | None = None, **changes: Any) -> Any:
        fields = {"topics": topics_with(said or {})}
        return self._in_session(wire.ShareAcknowledgeRequest, fields | changes)

    def _in_session(self, kind: Callable[..., Any], fields: dict[str, Any]) -> Any:
        member_fields = {"group_id": self.group, "member_id": self.name}
        request = kind(**member_fields | {"share_session_epoch": self.session_epoch} | fields)
        response = self.ask(request)
        if not response.error_code:
            self.session_epoch = request.share_session_epoch + 1
        return response
