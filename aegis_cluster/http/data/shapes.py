"""The JSON of requests and answers. The OpenAPI description is made from these classes."""

from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from msgspec import UNSET, Meta, Struct, UnsetType

from aegis_cluster.client.message_json import Binary, NewMessage
from aegis_cluster.event.event_json import NewEvent

ITEMS_MAX: Final = 1_000
"""The messages or events in one request or page."""


class StoredMessage(Struct):
    """A message, as `aegis consume --format json` prints it."""

    topic: str
    partition: int
    offset: int
    timestamp: datetime | None
    key: str | Binary | None
    headers: dict[str, str | Binary]
    payload: Any
    # "json" marks a payload that only looks like the wrapper for bytes.
    payload_as: Literal["json"] | UnsetType = UNSET
    # Present if the headers have repeated names or null values.
    all_headers: list[tuple[str, str | Binary | None]] | UnsetType = UNSET
    # Names the values that JSON has no type for, such as dates.
    types: dict[str, Any] | UnsetType = UNSET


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


class StoredEvent(Struct):
    """An event as `aegis event load --json` prints it, and with the short names `stream`, `id` and
    `type`. It has either `data` or `data_base64`; neither if its data is encrypted."""

    stream: str
    version: int
    id: UUID
    type: str
    timestamp: datetime | None
    metadata: dict[str, Any]
    aggregate_id: str
    event_id: UUID
    event_type: str
    partition: int
    offset: int
    data_as: Literal["base64", "erased", "encrypted"] | None
    types: dict[str, Any] | UnsetType = UNSET
    metadata_types: dict[str, Any] | UnsetType = UNSET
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
    """One query in DuckDB's SQL. `parameters`: a list for each `?`, or an object for `$name`.
    `types` declares columns, such as `{"orders.price": "DECIMAL(10,2)"}`."""

    query: str
    parameters: list[Any] | dict[str, Any] | None = None
    types: dict[str, str] | None = None


class Column(Struct):
    """A column of a result. `type` is DuckDB's name for it."""

    name: str
    type: str


class QueryResult(Struct):
    """`truncated`: the query has more rows than these. `remarks`: what to know about the answer,
    such as messages that could not be decoded. A file has them in the header `Aegis-Remarks`."""

    columns: list[Column]
    rows: list[list[Any]]
    truncated: bool
    remarks: list[str] | UnsetType = UNSET


class Problem(Struct):
    """An error. `error` is its name in Python. If only a part of the messages is known to be
    stored, `receipts` has null for the others."""

    error_code: int
    message: str
    error: str | UnsetType = UNSET
    receipts: list[Receipt | None] | UnsetType = UNSET


NewMessages = NewMessage | Annotated[list[NewMessage], Meta(min_length=1, max_length=ITEMS_MAX)]
NewEvents = NewEvent | Annotated[list[NewEvent], Meta(min_length=1, max_length=ITEMS_MAX)]
