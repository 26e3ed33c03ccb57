"""Requests that remove the old records of a partition from all files and objects."""

from aegis_cluster.ids import GROUPS_TOPIC
from aegis_cluster.wire.messages.base import (
    GroupName,
    ListRequest,
    Log,
    Message,
    Number,
    Request,
    ShortText,
    Text,
    TopicName,
)
from aegis_cluster.wire.messages.records import LogStart
from aegis_cluster.wire.messages.reports import Topics
from aegis_cluster.wire.protocol import Api


class SealLog(Request[LogStart]):
    """End the current segment on all replicas, so that no file or object has records from both
    sides of the offset in the reply."""

    api = Api.LOG_SEAL
    log: Log


class Awaited(Message):
    """Something that an erasure waits for.

    kind: that of a consumer, or else `node`, `storage`, `topic` or `workers`.
    """

    kind: ShortText
    name: GroupName = ""


class ErasureState(Message):
    """Nothing is awaited once the erasure is complete."""

    awaited: tuple[Awaited, ...]


class EraseLog(Request[ErasureState]):
    """Take the next steps of an erasure. The sender repeats this until it is complete.

    A feed is cut at `before` once its readers have passed that offset. Any other topic is only
    compacted, or freed of the records that were deleted already.

    before: from `SealLog`.
    copied_to: the offset that mirrors, publishers and live tables have to reach.
    passed: the processors through whose sinks the erasure has come to this log.
    """

    api = Api.LOG_ERASE
    log: Log
    before: Number
    copied_to: Number
    passed: tuple[GroupName, ...] = ()


class LogReader(Message):
    """A consumer, and the next offset that it needs.

    writes: for a processor, the topics of its sinks; None for all others.
    swept_ms: the files of its workers have no value that was replaced longer ago than this.
    """

    kind: ShortText
    name: GroupName
    offset: Number
    writes: Topics | None = None
    swept_ms: Number = 0


class LogReaders(Message):
    readers: tuple[LogReader, ...]


class AskReaders(ListRequest[LogReaders]):
    """Ask one partition of `__groups` for the consumers of a log."""

    api = Api.LOG_READERS
    home = GROUPS_TOPIC
    topic: TopicName
    number: Number
    log: Log


class Erased(Message):
    is_erased: bool


class AskErased(Request[Erased]):
    """Ask the member with this incarnation whether its files are free of the erased records."""

    api = Api.LOG_ERASED
    log: Log
    incarnation: Text
    before: Number
