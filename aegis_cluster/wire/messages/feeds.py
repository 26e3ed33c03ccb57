"""Requests by which a connector reads the position of a change feed, takes it over and appends."""

from typing import Annotated

from msgspec import Meta

from aegis_cluster.limits import (
    FEED_MARK_BYTES_MAX,
)
from aegis_cluster.wire.messages.base import (
    Log,
    Message,
    Number,
    Request,
    Text,
)
from aegis_cluster.wire.protocol import IDENTITY_CHARS_MAX, Api


class FeedPosition(Message):
    """The position of a feed in one partition.

    major, minor: the source's own position, compared in order.
    mark: data that the source needs to continue from there.
    may_have_lost: whether the partition may have lost appends; False if the position has moved
    under the present leader.
    """

    epoch: Number
    writer: Text
    major: Number
    minor: Number
    mark: Annotated[bytes, Meta(max_length=FEED_MARK_BYTES_MAX)]
    may_have_lost: bool = True

    @property
    def position(self) -> tuple[int, int]:
        return self.major, self.minor


Writer = Annotated[str, Meta(max_length=IDENTITY_CHARS_MAX)]


class ReadFeed(Request[FeedPosition]):
    api = Api.FEED_READ
    log: Log


class FenceFeed(Request[FeedPosition]):
    """Take over a partition. From now on, appends with an older epoch are refused."""

    api = Api.FEED_FENCE
    log: Log
    epoch: Number
    writer: Writer


class AppendedToFeed(Message):
    """The offset and time of an append. The offset is -1 if it had no batch."""

    offset: int
    time_ms: Number


class AppendToFeed(Request[AppendedToFeed]):
    """Append the attached record batch, if there is one, and move the position."""

    api = Api.FEED_APPEND
    log: Log
    epoch: Number
    writer: Writer
    major: Number
    minor: Number
    mark: Annotated[bytes, Meta(max_length=FEED_MARK_BYTES_MAX)] | None
