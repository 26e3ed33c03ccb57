"""Handles the requests that write feeds, by the rules in `table`."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.feeds.table import FeedTable
from aegis_cluster.broker.records.produce import check_batch
from aegis_cluster.errors import InvalidTopic, Refused
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.messages.feeds import (
    AppendedToFeed,
    AppendToFeed,
    FeedPosition,
    FenceFeed,
    ReadFeed,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.feeds.table import FeedPoint
    from aegis_cluster.broker.network.clients import Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicSettings

NO_OFFSET: Final = -1


class FeedRequests:
    """Handles the change-feed requests of one shard."""

    def __init__(self, env: Environment, clients: Clients) -> None:
        self._env = env
        self._clients = clients
        env.registry.register(
            handlers={FenceFeed: self._fence, AppendToFeed: self._append, ReadFeed: self._read}
        )

    def _feed_partition(self, log_id: LogId) -> tuple[Partition, TopicSettings]:
        """Return the partition of a request, which this shard leads, and its topic's settings."""
        settings = self._env.settings_of(log_id)
        if settings.kind != FEED_KIND:
            raise InvalidTopic(
                f"Cannot use a topic of kind {settings.kind!r} as a change feed. Use one of"
                f" kind {FEED_KIND!r}."
            )
        return self._env.leader(log_id), settings

    def _read(self, exchange: Exchange, request: ReadFeed) -> None:
        partition, _ = self._feed_partition(request.log)
        feed = partition.state.of(FeedTable)
        partition.after_read_index(
            lambda: exchange.reply(_position(feed.committed).without_defaults()), exchange.refuse
        )

    def _fence(self, exchange: Exchange, request: FenceFeed) -> None:
        partition, _ = self._feed_partition(request.log)
        feed = partition.state.of(FeedTable)
        try:
            point = feed.fence(request.epoch, request.writer)
        except Refused as refusal:
            _refuse(partition, feed, exchange, refusal)
            return
        if point is not None:
            feed.appended(point, partition.append_state_entry(point.encode()))
        partition.on_commit(
            feed.ahead_index,
            lambda: exchange.reply(
                _position(feed.committed, may_have_lost=feed.moved_in != partition.replica.term)
            ),
            exchange.refuse,
            is_proposer=point is not None,
        )

    def _append(self, exchange: Exchange, request: AppendToFeed) -> None:
        size = sum(map(len, exchange.parts))
        self._clients.take(exchange.client, size)
        exchange.on_answer(partial(self._clients.give_back, exchange.client, size))
        partition, settings = self._feed_partition(request.log)
        position = request.major, request.minor
        batch = bytes(exchange.parts[0]) if exchange.parts else b""
        header = check_batch(batch, settings.max_message_bytes) if exchange.parts else None
        feed = partition.state.of(FeedTable)
        try:
            point = feed.move(request.epoch, request.writer, position, request.mark)
        except Refused as refusal:
            _refuse(partition, feed, exchange, refusal)
            return
        if header is None:
            index = partition.append_state_entry(point.encode())
            result = AppendedToFeed(offset=NO_OFFSET, time_ms=partition.time.now())
        else:
            appended = partition.append(batch, header, point.encode())
            index = appended.index
            result = AppendedToFeed(offset=appended.base_offset, time_ms=appended.time_ms)
        feed.appended(point, index)
        partition.on_commit(index, partial(exchange.reply, result), exchange.refuse)


def _position(point: FeedPoint, *, may_have_lost: bool = True) -> FeedPosition:
    return FeedPosition(
        epoch=point.epoch,
        writer=point.writer,
        major=point.major,
        minor=point.minor,
        mark=point.mark,
        may_have_lost=may_have_lost,
    )


def _refuse(partition: Partition, feed: FeedTable, exchange: Exchange, refusal: Refused) -> None:
    """Refuse once the state that the refusal depends on is committed."""
    refuse = partial(exchange.refuse, refusal)
    partition.on_commit(feed.ahead_index, refuse, exchange.refuse, is_proposer=False)
