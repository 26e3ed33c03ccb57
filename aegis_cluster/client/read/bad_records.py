"""Applies a subscriber's `on_error` to records that do not decode, or at which its filter fails.

Nothing here runs for other records. A record is skipped only after its dead letter is stored.
"""

from __future__ import annotations

import logging
import re
import shlex
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.message import Message, header_from
from aegis_cluster.errors import AegisError, Corruption, CorruptRecord, MessageTooLarge
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import TOPIC_NAME_CHARS_MAX
from aegis_cluster.wire.payload import decode_key, decode_payload
from aegis_cluster.wire.records import RESERVED_HEADERS

if TYPE_CHECKING:
    from aegis_cluster.client.read.buffer import ReadBuffer
    from aegis_cluster.client.read.subscribe_config import SubscribeConfig
    from aegis_cluster.wire.records import Record

SendDeadLetter = Callable[[str, Message], Awaitable[None]]
"""Stores a message in a topic, which is created if it does not exist."""

ERROR_CHARS_MAX: Final = 1_000
_ENDING: Final = ".dead"

log = logging.getLogger(__name__)


class BadRecords:
    """Decides about the bad records of one subscriber.

    skipped: the number of skipped records.
    """

    def __init__(
        self, config: SubscribeConfig, buffer: ReadBuffer, send: SendDeadLetter | None
    ) -> None:
        self._config = config
        self._buffer = buffer
        self._send = send
        self._warning = RepeatedWarning(log)
        self.skipped = 0

    async def skip(self, error: Exception) -> bool:
        """Skip the record that has caused an error. Returns False if the subscriber has to raise
        the error; that of a record then says how to go on."""
        if (place := self._place_of(error)) is None:
            return False
        partition, offset = place
        if self._buffer.position(partition) != offset:  # it is one of the schema registry, say
            return False
        if self._config.on_error == "stop":
            self._advise(error, f"{partition}@{offset}")
            return False
        reason = error.__cause__ if isinstance(error, CorruptRecord) else None
        why = f"{type(error).__name__}: {reason or error}"
        if self._config.on_error == "dead_letter":
            await self._send_dead_letter(partition, offset, why)
        if self._buffer.position(partition) == offset:  # a seek may have come in between
            self._buffer.pass_over(partition, offset)
            self.skipped += 1
            self._warning.warn("skips", f"A subscriber skips {partition}@{offset}. {why}")
        return True

    def _place_of(self, error: Exception) -> tuple[TopicPartition, int] | None:
        failure = self._buffer.filter_failure
        self._buffer.filter_failure = None
        if failure is not None and failure[0] is error:
            return failure[1:]
        details = error.details if isinstance(error, CorruptRecord) else {}
        if {"topic", "partition", "offset"} <= details.keys():
            return TopicPartition(details["topic"], details["partition"]), details["offset"]
        return None

    def _advise(self, error: Exception, record_id: str) -> None:
        how = "seek past it"
        if self._config.group_id is not None:
            how = (
                f"run `{shlex.join(['aegis', 'group', 'skip', self._config.group_id, record_id])}`"
            )
        advice = (
            f"To continue without {record_id}, {how}. To skip all such records, subscribe with"
            " on_error='skip' or 'dead_letter'."
        )
        if isinstance(error, AegisError):
            error.message += f" {advice}"
            error.args = (error.message,)
        elif advice not in getattr(error, "__notes__", ()):
            error.add_note(advice)

    async def _send_dead_letter(self, partition: TopicPartition, offset: int, why: str) -> None:
        group = self._config.group_id
        name = re.sub(r"[^A-Za-z0-9._-]", "-", group or partition.topic)
        topic = self._config.dead_letter or name[: TOPIC_NAME_CHARS_MAX - len(_ENDING)] + _ENDING
        if self._send is None or topic == partition.topic:  # a pattern may include that topic
            return
        record = self._buffer.record_at(partition, offset)
        original = Message() if record is None else readable_message(record)
        headers: dict[str, str | bytes] = {
            "error": why[:ERROR_CHARS_MAX].encode(errors="backslashreplace").decode(),
            "topic": partition.topic,
            "partition": str(partition.partition),
            "offset": str(offset),
        }
        if group is not None:
            headers["group"] = group
        try:
            await self._send(topic, replace(original, headers={**original.headers, **headers}))
        except MessageTooLarge:
            headers["left-out"] = "the message: with it this would be over the topic's limit"
            await self._send(topic, Message(headers=headers))


def readable_message(record: Record) -> Message:
    """Return a record as a message that any reader can decode. A key or a payload that does not
    decode stays bytes."""
    headers = {
        name: header_from(text) for name, text in record.headers if name not in RESERVED_HEADERS
    }
    key = _decoded(decode_key, record.key, record)
    return Message(key, _decoded(decode_payload, record.value, record), headers)


def _decoded(decode: Callable[..., Any], data: bytes | None, record: Record) -> Any:
    try:
        return None if data is None else decode(data, record.headers)
    except Corruption:
        return data
