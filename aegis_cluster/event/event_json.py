"""An event as a JSON object, and back: the one form of commands, files and HTTP.

HTTP also writes `type`, `id`, `stream` and `data_base64`, so these names are read too.
"""

from typing import Annotated, Any, Final, Literal
from uuid import UUID

import msgspec
from msgspec import Meta, Struct

from aegis_cluster.client.message_json import is_wrapped, jsonable, unwrapped
from aegis_cluster.errors import Misuse
from aegis_cluster.event.model import Event, is_sealed
from aegis_cluster.event.subjects import ERASED
from aegis_cluster.wire import exact_json

POSITION: Final = ("aggregate_id", "stream", "version", "timestamp", "partition", "offset")
_NO_EVENT: Final = (
    "is not an event: write an object with event_type, and maybe data, metadata, event_id"
)


class NewEvent(Struct, forbid_unknown_fields=True):
    """An event. An append of events whose `id` is stored already changes nothing. `event_type` and
    `event_id` may stand for `type` and `id`. The fields from `aggregate_id` on say where an event
    was read, and are not stored."""

    type: Annotated[str, Meta(min_length=1)]
    data: Any = None
    metadata: dict[str, Any] = {}
    id: UUID | None = None
    event_type: str | None = None
    event_id: str | None = None
    data_as: Literal["base64", "erased", "encrypted"] | None = None
    data_base64: bytes | None = None
    types: dict[str, Any] | None = None
    metadata_types: dict[str, Any] | None = None
    aggregate_id: Any = None
    stream: Any = None
    version: Any = None
    timestamp: Any = None
    partition: Any = None
    offset: Any = None


def hidden_as(event: Event) -> str | None:
    """Return why an event's data cannot be shown, if that is so."""
    return "encrypted" if is_sealed(event) else "erased" if event.data is ERASED else None


def event_to_json(event: Event) -> dict[str, Any]:
    """All fields of an event that was read."""
    hidden = hidden_as(event)
    data = {hidden: True} if hidden else event.data
    fields = {
        "aggregate_id": event.aggregate_id,
        "version": event.version,
        "event_type": event.event_type,
        "data": jsonable(data),
        "data_as": "base64" if isinstance(data, bytes) else hidden,
        "metadata": event.metadata,
        "event_id": str(event.event_id),
        "timestamp": None if event.timestamp is None else event.timestamp.isoformat(),
        "partition": event.partition,
        "offset": event.offset,
    }
    for name, value in (("types", data), ("metadata_types", event.metadata)):
        # Name the types that JSON lacks, such as decimals and times, so that they can be restored.
        if types := exact_json.types_in(value):
            fields[name] = types
    return fields


def events_in(value: Any) -> list[Any]:
    """The events of a page that HTTP has answered; any other value is one event."""
    match value:
        case {"events": list(events), **rest} if rest.keys() == {"version", "next"}:
            return events
    return [value]


def event_from_json(fields: Any, default_id: UUID | None = None) -> Event:
    """The event to append. Raises `ValueError` with the end of a sentence about the value."""
    if not isinstance(fields, dict) or not fields.keys() & {"type", "event_type"}:
        raise ValueError(_NO_EVENT)
    given = {name: value for name, value in fields.items() if value is not None}
    try:
        new = msgspec.convert({"type": given.get("event_type")} | given, NewEvent)
    except ValueError as error:
        raise ValueError(f"is not an event: {error!s:.300}") from None
    if {"type", "event_type", "aggregate_id"} <= given.keys() and not (new.id and new.event_id):
        new.id = new.event_id = None  # HTTP has written both, and one was deleted to get a new id
    try:
        event = Event(new.type, _data(new), new.metadata, new.event_id or new.id or default_id)
    except Misuse as error:
        raise ValueError(str(error).removesuffix(".")) from None
    if new.event_type not in (None, new.type):
        raise ValueError("has different values in type and event_type: delete one of them")
    if new.id not in (None, event.event_id):
        raise ValueError("has different values in id and event_id: delete one of them")
    event.metadata = exact_json.with_types(event.metadata, new.metadata_types)
    return event


def _data(new: NewEvent) -> Any:
    if new.data_as in ("erased", "encrypted"):
        raise ValueError("has data that was erased or is encrypted, so there is nothing to append")
    if new.data_base64 is not None:
        if new.data is not None:
            raise ValueError("has both data and data_base64: delete one of them")
        return new.data_base64
    if new.data_as is None:
        return exact_json.with_types(new.data, new.types)
    if not is_wrapped(new.data):
        raise ValueError('has no {"base64": …} in data, as its data_as says')
    return unwrapped(new.data)
