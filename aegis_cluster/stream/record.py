"""Defines what a processor's functions see of a record beside its value."""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy
from typing import TYPE_CHECKING, Any, NamedTuple

from aegis_cluster.client.message import StoredHeaders, header_from
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.wire.payload import RESERVED_HEADERS

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.stream.common.columns import Columns, Headers


class WindowBounds(NamedTuple):
    """A window's first moment, and the first moment after it, in UTC."""

    start: datetime
    end: datetime


class Record:
    """A record as `process` and functions with `with_record=True` get it."""

    __slots__ = ("_batch", "_headers", "_index")

    def __init__(self, batch: Columns, index: int) -> None:
        self._batch = batch
        self._index = index
        # Several records may share their headers, as after `flat_map`.
        self._headers: Headers = copy(batch.metadata(index)[1] or {})

    def __repr__(self) -> str:
        return f"<Record {self.key!r}: {self.value!r} at {self.timestamp.isoformat()}>"

    @property
    def key(self) -> Any:
        """The message's key, or that of the last `key_by`."""
        return self._batch.keys[self._index]

    @property
    def value(self) -> Any:
        """The record's value."""
        return self._batch.values[self._index]

    @property
    def timestamp(self) -> datetime:
        """The event time, in UTC."""
        return moment_of(self._batch.times[self._index])

    @property
    def headers(self) -> dict[str, str | bytes]:
        """The message's headers. Later steps see changes to this dict."""
        return self._headers

    @property
    def window(self) -> WindowBounds | None:
        """The window whose result this is, or None."""
        window = self._batch.window_at(self._index)
        return window and WindowBounds(moment_of(window[1]), moment_of(window[2]))


def decoded_headers(stored: Iterable[Any]) -> Headers | None:
    """Return the stored headers of a record as a consumer sees them, or None if it has none."""
    pairs = [(name, content) for name, content in stored if name not in RESERVED_HEADERS]
    shown = {name: header_from(content) for name, content in pairs}
    return StoredHeaders(shown, pairs) if pairs else None
