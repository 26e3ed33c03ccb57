"""Converts events to and from JSON, in the form that `aegis event load --json` prints.

A file may be a JSON array or have one value per line (see `records`). Fields that say where an
event was stored are accepted and ignored.
"""

from __future__ import annotations

import base64
import binascii
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.records import BadInput, open_source, read_rows
from aegis_cluster.errors import Misuse
from aegis_cluster.event import ERASED, Event

if TYPE_CHECKING:
    from aegis_cluster.cli.records import Row

FIELDS: Final = frozenset({"event_type", "type", "data", "data_as", "metadata", "event_id"})
POSITION_FIELDS: Final = frozenset({"aggregate_id", "version", "timestamp", "partition", "offset"})
BASE64, ERASED_DATA = "base64", "erased"
"""Values of `data_as` for data that is not JSON: bytes, and erased data."""


def shown(data: Any) -> Any:
    """Data as JSON."""
    if data is ERASED:
        return {ERASED_DATA: True}
    return {BASE64: base64.b64encode(data).decode()} if isinstance(data, bytes) else data


def row_of(event: Event) -> dict[str, Any]:
    """An event that was loaded, as JSON."""
    data = event.data
    return {
        "aggregate_id": event.aggregate_id,
        "version": event.version,
        "event_type": event.event_type,
        "data": shown(data),
        "data_as": ERASED_DATA if data is ERASED else BASE64 if isinstance(data, bytes) else None,
        "metadata": event.metadata,
        "event_id": str(event.event_id),
        "timestamp": None if event.timestamp is None else event.timestamp.isoformat(),
        "partition": event.partition,
        "offset": event.offset,
    }


def events_of(file: str) -> list[Event]:
    """The events of a file, or of standard input for "-". Raises `CommandFailed`."""
    try:
        with open_source(file) as source:
            return [_event(row) for row in read_rows(source, "json")]
    except BadInput as error:
        raise CommandFailed(f"{file}: {error}") from error


def _event(row: Row) -> Event:
    fields = row.value if isinstance(row.value, dict) else {}
    kind = fields.get("event_type", fields.get("type"))
    if not isinstance(kind, str) or fields.keys() - FIELDS - POSITION_FIELDS:
        raise row.bad(
            "is not an event: write an object with event_type, and maybe data, metadata, event_id"
        )
    data: Any = fields.get("data")
    try:
        if fields.get("data_as") == BASE64:
            data = base64.b64decode(data[BASE64], validate=True)
        elif fields.get("data_as") == ERASED_DATA:
            raise row.bad("has data that was erased, so there is nothing to append")
        return Event(kind, data, fields.get("metadata"), fields.get("event_id"))
    except Misuse as error:
        raise row.bad(str(error).removesuffix(".")) from error
    except (KeyError, TypeError, binascii.Error) as error:
        raise row.bad('has no {"base64": …} in data, as its data_as says') from error
