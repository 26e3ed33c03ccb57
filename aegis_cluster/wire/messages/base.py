"""Declarations of requests and replies.

    class DeleteTopic(Request[Changed]):    # the type of the reply
        api = Api.DELETE_TOPIC
        name: Text                          # the fields, in their order on the wire

The rules it protects: a field keeps its position for ever, and new ones are added at the end, with
a default. A reader ignores fields that it does not know and uses defaults for missing ones. The
types state the limits, and `read` checks them.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from typing import Annotated, Any, ClassVar, Self, TypeVar, get_args

import msgspec
from msgspec import UNSET, Meta
from msgspec.structs import astuple, replace

from aegis_cluster.ids import LogId, TopicPartition
from aegis_cluster.limits import GROUP_NAME_CHARS_MAX, KAFKA_NAME_BYTES_MAX, TOPIC_NAME_CHARS_MAX
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.protocol import NUMBER_MAX, TEXT_BYTES_MAX, Api, convert
from aegis_cluster.wire.protocol import Number as Number

R = TypeVar("R", bound="Message")

ProducerEpoch = Annotated[int, Meta(ge=0, le=2**15 - 1)]
Serial = Annotated[int, Meta(ge=0, le=2**31 - 1)]
"""The number of a transaction within an epoch that its producer keeps; see `wire.markers`."""
Log = Annotated[LogId, Meta(ge=0, le=NUMBER_MAX)]
"""The Raft log of a partition."""
Text = Annotated[str, Meta(max_length=TEXT_BYTES_MAX)]
ShortText = Annotated[str, Meta(max_length=64)]
IdempotencyToken = ShortText
"""Chosen by the sender for one call, so that a repeat of the call is recognised."""
TopicName = Annotated[str, Meta(max_length=TOPIC_NAME_CHARS_MAX)]
Name = Annotated[str, Meta(max_length=GROUP_NAME_CHARS_MAX)]
"""A subscription, a member or a client."""
GroupName = Annotated[str, Meta(max_length=KAFKA_NAME_BYTES_MAX)]
TransactionalId = Annotated[str, Meta(max_length=KAFKA_NAME_BYTES_MAX)]
"""Kafka clients may choose longer ones than ours; see `versions.LONG_NAMES`."""


class Message(msgspec.Struct, array_like=True):
    """A list of fields on the wire: a request, a reply, or a row in one of them."""

    def __iter__(self) -> Iterator[Any]:
        """Yield the fields as they are sent, without trailing ones that are `UNSET`."""
        fields = astuple(self)
        return iter(fields[: fields.index(UNSET)] if UNSET in fields else fields)

    def without_defaults(self) -> Self:
        """Return a copy to send, which leaves out the trailing fields that have their defaults."""
        unset = {}
        defaults = reversed(self.__struct_defaults__)
        for name, default in zip(reversed(self.__struct_fields__), defaults, strict=False):
            if getattr(self, name) != default:
                break
            unset[name] = UNSET
        return replace(self, **unset)


class EmptyReply(Message):
    """An empty reply."""


class Results(Message):
    """One result for each partition in the request; see `read_result`."""

    results: list[Any]


class PartitionItem(Message):
    """One partition."""

    topic: TopicName
    partition: Number

    @property
    def topic_partition(self) -> TopicPartition:
        return TopicPartition(self.topic, self.partition)


class Request[R: "Message"](Message):
    """A request with a reply of type R."""

    api: ClassVar[Api]

    @classmethod
    @cache
    def reply(cls) -> type[R]:
        """The type of the reply."""
        (declared,) = get_args(cls.__orig_bases__[0])  # type: ignore[attr-defined]
        return declared  # type: ignore[no-any-return]


class CoordinatorRequest(Request[R]):
    """A request about a group, a subscription or a transactional id.

    The state is kept in one partition of the internal topic `home`, and the leader of that
    partition answers.
    """

    home: ClassVar[str]
    is_read: ClassVar[bool] = False
    """Whether the request changes nothing, so that a lost reply leaves no doubt about its outcome.
    """

    @property
    def key(self) -> str:
        """The name that determines the partition."""
        raise NotImplementedError

    @property
    def knows_repeats(self) -> bool:
        """Whether the coordinator recognises a repeat. If not, its refusal after a lost reply does
        not show whether the first request was carried out.
        """
        return True

    def partition_of(self, count: int) -> int:
        """Return the number of the partition that holds the state, out of `count`."""
        return partition_for(self.key.encode(), count)


class ListRequest(CoordinatorRequest[R]):
    """A request about everything in one partition of `home`."""

    is_read = True
    partition: Number

    @property
    def key(self) -> str:
        return ""

    def partition_of(self, count: int) -> int:
        return self.partition


def read[R: "Message"](kind: type[R], fields: Sequence[Any]) -> R:
    """Return the message with these fields. Raises `PeerViolation`."""
    return convert(kind, fields)


def read_result[R: "Message"](kind: type[R], fields: Any) -> R:
    """Return one successful result of a reply, which begins with 0, or raise the error in it."""
    if isinstance(fields, list) and fields and fields[0] != 0:
        raise error_from_reply(fields[0], fields[1:])
    return read(kind, fields)
