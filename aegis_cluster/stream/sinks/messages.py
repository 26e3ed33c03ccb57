"""Turns the results and failures of a task into messages for topics."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message import Message, to_row
from aegis_cluster.client.publish.columns import Columns, row_bytes
from aegis_cluster.errors import MessageTooLarge, UnsupportedPayload
from aegis_cluster.limits import BUFFERED_RECORD_EXTRA_BYTES
from aegis_cluster.stream.common.message_keys import (
    message_key,
    readable,
    readable_key,
)
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.wire.payload import (
    encode_keys,
    encode_payload,
    encode_payloads,
)

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.common.columns import Columns as Batch
    from aegis_cluster.stream.common.columns import WindowBounds
    from aegis_cluster.stream.operators.context import FailedRecord


_RESULTS_TOGETHER_MIN: Final = 4
"""With fewer for each window, single messages are quicker."""
_TIME_MS_LEAST: Final = 0
_LETTER_HEADERS: Final = (
    "error", "step", "topic", "partition", "offset", "source", "reached", "application",
    "left-out", "window-start", "window-end",
)  # fmt: skip


def result_message(key: Any, value: Any, time: int, window: WindowBounds | None) -> Message:
    """Return a result for a sink's topic, with its window in the headers.

    A key that is neither text, bytes nor None is sent as JSON. Raises `UnsupportedPayload`.
    """
    return Message(message_key(key), value, _headers(window), moment_of(max(time, _TIME_MS_LEAST)))


def result_columns(batch: Batch) -> list[Columns] | None:
    """Encode results for a sink's topic, in a part for each window, if all keys are text and all
    values have the same type. Otherwise returns None, and each result has to be encoded on its
    own."""
    windows = [(None, len(batch))] if batch.windows is None else _runs(batch.windows)
    if len(windows) > 1 + len(batch) // _RESULTS_TOGETHER_MIN:
        return None
    keys = encode_keys(batch.keys)
    if keys is None and batch.keys.count(None) < len(batch):
        return None
    if (encoded := encode_payloads(batch.values)) is None:
        return None
    values, headers = encoded
    times = [time if time > _TIME_MS_LEAST else _TIME_MS_LEAST for time in batch.times]
    parts = []
    start = 0
    for window, count in windows:
        some = slice(start, start + count)
        all_headers = headers + _header_rows(window)
        parts.append(
            Columns(_TIME_MS_LEAST, keys and keys[some], values[some], all_headers, times[some])
        )
        start += count
    return parts


def _runs(windows: list[WindowBounds | None]) -> list[tuple[WindowBounds | None, int]]:
    """Return each window with the number of its results in a row."""
    return [(window, len(list(run))) for window, run in groupby(windows)]


def _header_rows(window: WindowBounds | None) -> list[tuple[str, bytes | None]]:
    return [(name, str(text).encode()) for name, text in _headers(window).items()]


def _headers(window: WindowBounds | None) -> dict[str, str | bytes]:
    if window is None:
        return {}
    return {
        "window-start": moment_of(window[0]).isoformat(),
        "window-end": moment_of(window[1]).isoformat(),
    }


def dead_message(
    dead: FailedRecord,
    source: TopicPartition,
    original: Message,
    limit: int,
    more: Mapping[str, str] = {},
) -> Message:
    """Return a dead letter: a record that failed, with the reason in its headers.

    original: the record as it was read; an empty one if a window failed. A payload that no message
        can carry is sent as text, and one that would exceed the `limit` is left out, because a dead
        letter that is refused would stop the processor for good.
    more: further headers.
    """
    headers: dict[str, str | bytes] = {
        "error": readable(f"{type(dead.error).__name__}: {dead.error}"),
        "step": dead.step,
        "topic": source.topic,
        "partition": str(source.partition),
    }
    if dead.offset >= 0:
        headers["offset"] = str(dead.offset)
    if dead.window is not None:
        key, start, end = dead.window
        return Message(readable_key(key), None, headers | _headers((start, end)))
    headers |= more
    key = readable_key(original.key)
    payload = original.payload
    try:
        encode_payload(payload)
    except UnsupportedPayload:
        payload = repr(payload)
    message = Message(key, payload, _with_own(original.headers, headers), original.timestamp)
    if _fits(message, limit):
        return message
    why = f"this would be over the topic's limit, {limit} bytes"
    headers["left-out"] = f"the payload: with it {why}"
    message = Message(key, None, _with_own(original.headers, headers), original.timestamp)
    if _fits(message, limit):
        return message
    headers["left-out"] = f"the payload and the headers: with them {why}"
    return Message(key, None, headers, original.timestamp)


def _with_own(original: Any, own: Mapping[str, str | bytes]) -> dict[str, str | bytes]:
    """Return a message's headers, with those of its dead letter."""
    headers: dict[str, str | bytes] = (
        copy(original) if isinstance(original, dict) else dict(original or {})
    )
    for name in _LETTER_HEADERS:
        if name in headers:
            headers[f"original-{name}"] = headers.pop(name)
    headers.update(own)
    return headers


def _fits(message: Message, limit: int) -> bool:
    try:
        return row_bytes(to_row(message, 0)) - BUFFERED_RECORD_EXTRA_BYTES <= limit
    except MessageTooLarge:
        return False
