"""The JSON of requests and answers. The OpenAPI description is made from these classes."""

from collections.abc import Mapping
from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from msgspec import UNSET, Meta, Struct, UnsetType

from aegis_cluster.client.message import StoredHeaders, header_from
from aegis_cluster.client.message_json import is_wrapped

ITEMS_MAX: Final = 1_000
"""The messages or events in one request or page."""

_Number = Annotated[int, Meta(ge=0)]


class Binary(Struct, forbid_unknown_fields=True):
    """Bytes."""

    base64: bytes


class NewMessage(Struct, forbid_unknown_fields=True):
    """A message. `payload` is any JSON; {"base64": …} is bytes, unless `payload_as` is "json"."""

    payload: Any
    payload_as: Literal["json"] | None = None
    key: str | Binary | None = None
    headers: dict[str, str | Binary] = {}
    timestamp: Annotated[datetime, Meta(tz=True)] | None = None
    partition: _Number | None = None
    all_headers: list[tuple[str, str | Binary | None]] = []


class StoredMessage(Struct):
    """A message, as `aegis consume --format json` prints it."""

    topic: str
    partition: int
    offset: int
    timestamp: datetime | None
    key: str | Binary | None
    headers: dict[str, str | Binary]
    payload: Any
    payload_as: Literal["json"] | UnsetType = UNSET
    all_headers: list[tuple[str, str | Binary | None]] | UnsetType = UNSET


class Receipt(Struct):
    """Where a message is stored."""

    partition: int
    offset: int


class Published(Struct):
    """One receipt for each message, in their order."""

    receipts: list[Receipt]


class Partition(Struct):
    """The offset of the oldest message, and that after the newest."""

    partition: int
    start: int
    end: int


class Topic(Struct):
    """A topic and its partitions."""

    name: str
    kind: str
    partitions: list[Partition]


class NewEvent(Struct, forbid_unknown_fields=True):
    """An event. An append of events whose `id` is stored already changes nothing."""

    type: Annotated[str, Meta(min_length=1)]
    data: Any = None
    metadata: dict[str, Any] = {}
    id: UUID | None = None


class StoredEvent(Struct):
    """An event, with either `data` or `data_base64`; with neither if its data is encrypted."""

    stream: str
    version: int
    id: UUID
    type: str
    timestamp: datetime | None
    metadata: dict[str, Any]
    data: Any | UnsetType = UNSET
    data_base64: bytes | UnsetType = UNSET


class Appended(Struct):
    """The versions of the first and of the last event."""

    first_version: int
    version: int


class Loaded(Struct):
    """Events of a stream, whose newest has `version`. `next` is `from_version` for the rest."""

    version: int
    events: list[StoredEvent]
    next: int | None


class Stream(Struct):
    """A stream, and the version of its newest event."""

    name: str
    version: int


class Streams(Struct):
    """Some streams, perhaps none. `next` is `position` for the rest."""

    streams: list[Stream]
    next: str | None


class Query(Struct, forbid_unknown_fields=True):
    """One query in DuckDB's SQL. `parameters`: a list for each `?`, or an object for `$name`."""

    query: str
    parameters: list[Any] | dict[str, Any] | None = None


class Column(Struct):
    """A column of a result. `type` is DuckDB's name for it."""

    name: str
    type: str


class QueryResult(Struct):
    """`truncated`: the query has more rows than these."""

    columns: list[Column]
    rows: list[list[Any]]
    truncated: bool


class Problem(Struct):
    """An error. `error` is its name in Python. If only a part of the messages is known to be
    stored, `receipts` has null for the others."""

    error_code: int
    message: str
    error: str | UnsetType = UNSET
    receipts: list[Receipt | None] | UnsetType = UNSET


NewMessages = NewMessage | Annotated[list[NewMessage], Meta(min_length=1, max_length=ITEMS_MAX)]
NewEvents = NewEvent | Annotated[list[NewEvent], Meta(min_length=1, max_length=ITEMS_MAX)]


looks_binary = is_wrapped


def all_headers(headers: Mapping[str, str | bytes]) -> list[tuple[str, str | Binary | None]]:
    """Empty, unless a name is repeated or has no value."""
    if not isinstance(headers, StoredHeaders):
        return []
    return [(name, None if c is None else to_shape(header_from(c))) for name, c in headers.pairs]


def to_shape(value: str | bytes) -> str | Binary:
    return Binary(value) if isinstance(value, bytes) else value


def from_shape(value: str | Binary) -> str | bytes:
    return value.base64 if isinstance(value, Binary) else value
