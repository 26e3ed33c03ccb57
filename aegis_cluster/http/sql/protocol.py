"""The messages between a gateway and the worker of a query, and the limits of a query.

The gateway sends a `QueryJob`. The worker sends requests, each of which gets one answer, and ends
with `Done` or `Failed`. A message is its size in four bytes, and MessagePack.
"""

from typing import Any, Final

from msgspec import Struct, msgpack

from aegis_cluster.limits import MIB

QUERY_S: Final = 30.0
MEMORY_BYTES_MAX: Final = 1024 * MIB
"""The memory of the whole process. DuckDB gets half of it."""
JSON_ROWS_MAX: Final = 10_000
JSON_BYTES_MAX: Final = 8 * MIB
FILE_BYTES_MAX: Final = 64 * MIB
SIZE_BYTES: Final = 4


class QueryJob(Struct):
    """A query.

    body: that of the request, already checked.
    kind: the format of the result.
    """

    body: bytes
    kind: str
    memory_bytes: int = MEMORY_BYTES_MAX


class AskNames(Struct, tag=True):
    """The answer has the names of the topics that the user sees."""


class AskTopic(Struct, tag=True):
    """The answer is a `TopicInfo`, or None if the user sees no such topic."""

    name: str


class AskOffsets(Struct, tag=True):
    """The answer has `FoundOffsets` by partition."""

    topic: str
    time_ms: int | None


class AskCatalog(Struct, tag=True):
    """The answer has the table schemas (`Catalog`) of a CDC topic (a feed), or None."""

    topic: str


class AskFeedNotes(Struct, tag=True):
    """The answer has the state that a feed's records do not show, such as lost first records."""

    topic: str


class AskChunk(Struct, tag="AskPiece"):
    """The next `ChunkReply` of a scan, of which these offsets are left, by partition."""

    scan: int
    topic: str
    left: dict[int, tuple[int, int]]


class ChunkReply(Struct):
    """The batches of a partition up to the offset `end`, each with its log entry's metadata."""

    partition: int
    end: int
    batches: list[tuple[memoryview, bytes]]


class AskSchema(Struct, tag=True):
    """The answer is the `Source` of the schema with this id, or None."""

    id: int
    subject: str


class AskLatest(Struct, tag=True):
    """The answer is the id of the subject's newest schema, or None."""

    subject: str


class Done(Struct, tag=True):
    body: memoryview
    remarks: list[str]


class Failed(Struct, tag=True):
    """A failed query.

    error: the name of its class.
    """

    error: str
    message: str


Ask = (
    AskNames | AskTopic | AskOffsets | AskCatalog | AskFeedNotes | AskChunk | AskSchema | AskLatest
)


def framed(message: Any) -> bytearray:
    data = bytearray(SIZE_BYTES)
    msgpack.Encoder().encode_into(message, data, SIZE_BYTES)
    data[:SIZE_BYTES] = (len(data) - SIZE_BYTES).to_bytes(SIZE_BYTES)
    return data
