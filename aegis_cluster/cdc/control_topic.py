"""Stores what CDC connectors know about their feeds (change topics) in small compacted topics.

Feeds share the topic `aegis.cdc`, until `separate` gives one its own, so that ACLs can keep their
users apart.

The key of a message is its kind, a slash, and a name that begins with the change feed's. Readers
pass over kinds that they do not know, and over what a feed's own topic says about other feeds.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.message import Message, from_record
from aegis_cluster.client.read.follower import TopicFollower
from aegis_cluster.client.topics import UNLIMITED, TopicConfig
from aegis_cluster.errors import AegisError, Corruption, Forbidden, TopicNotFound
from aegis_cluster.ids import CDC_TOPIC, is_control_topic, origin_of
from aegis_cluster.security.acl.feed_topics import control_topic_of
from aegis_cluster.wire.descriptions import FEED_KIND

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.records import Record

POLL_S: Final = 0.5
STATUS: Final = "status"
COMMAND: Final = "command"
OUTBOX_STARTS: Final = "outbox"
_CONFIG: Final = TopicConfig(partitions=1, retention=UNLIMITED, cleanup="compact")


class ControlTopic(TopicFollower):
    """The newest messages of one control topic, by kind and name."""

    def __init__(self, topic: str) -> None:
        super().__init__(topic)
        self.messages: dict[tuple[str, str], Any] = {}

    def reset(self) -> None:
        self.messages.clear()

    def apply(self, partition: int, record: Record) -> None:
        with contextlib.suppress(Corruption):  # any client may write here
            message = from_record(self.topic, partition, record)
            kind, _, name = str(message.key).partition("/")
            if not isinstance(message.payload, dict):
                self.messages.pop((kind, name), None)
            elif self.topic in (CDC_TOPIC, control_topic_of(feed_in(name))):
                self.messages[kind, name] = message


class ControlTopics:
    """Follows all control topics that a user may read, by reading only their new records."""

    def __init__(self) -> None:
        self._topics: dict[str, ControlTopic] = {}

    async def caught_up(self, cluster: ClusterClient, deadline: float) -> list[ControlTopic]:
        async def follow(topic: ControlTopic) -> None:
            with contextlib.suppress(AegisError):  # the statuses then grow old
                await topic.catch_up(cluster, deadline)

        known = cluster.metadata
        names = (n for n in known.topics if is_control_topic(n) and n not in known.unreadable)
        self._topics = {name: self._topics.get(name) or ControlTopic(name) for name in names}
        await map_concurrently(follow, topics := [*self._topics.values()])
        return topics


def newest_in(topics: Iterable[ControlTopic], kind: str) -> dict[str, Any]:
    """Return the newest messages of a kind in these topics, by their names."""
    by_name: dict[str, Any] = {}
    for topic in topics:
        for (of, name), message in topic.messages.items():
            if of == kind and sent_at(message) >= sent_at(by_name.get(name, message)):
                by_name[name] = message
    return by_name


def identity_of(engine: StreamingEngine, feed: str) -> str:
    """Return a name for a feed that is unique among clusters."""
    return f"{origin_of(engine.cluster.metadata.cluster_id)}/{feed}"


def feed_in(name: str) -> str:
    """Return the feed with which the name of a message begins."""
    return name.partition("/")[0]


def sent_at(message: ReceivedMessage) -> float:
    """Return the time of a message, as `time.time` counts."""
    return 0.0 if message.timestamp is None else message.timestamp.timestamp()


async def topic_of(engine: StreamingEngine, feed: str) -> str:
    """Return the control topic that a feed has now. The shared one may not exist yet."""
    await _visible(engine)
    return known_topic_of(engine, feed)


def known_topic_of(engine: StreamingEngine, feed: str) -> str:
    """As `topic_of`, by what the engine has last heard."""
    feed_topic = control_topic_of(feed)
    return feed_topic if feed_topic in engine.cluster.metadata.topics else CDC_TOPIC


async def make_topic(engine: StreamingEngine, feed: str) -> str:
    """As `topic_of`, but create it if it does not exist. Raises `Forbidden`."""
    visible = await _visible(engine)
    if (feed_topic := control_topic_of(feed)) in visible:
        return feed_topic
    try:
        if CDC_TOPIC not in visible:
            await engine.create_topic(CDC_TOPIC, _CONFIG, exist_ok=True)
    except Forbidden as error:  # its advice would open all feeds to this user
        user = str(error.details.get("user"))
        raise Forbidden(
            f"User {user!r} has no control topic for the feed {feed!r}. An administrator gives it"
            f" with `aegis acl add --user {shlex.quote(user)} --connector {feed}`.",
            **error.details,
        ) from None
    return CDC_TOPIC


async def separate(engine: StreamingEngine, feed: str) -> None:
    """Give a feed its own topic, with what the shared one has about it. This takes an
    administrator, and may be repeated.

    The status stays behind, so that one in the new topic shows that a connector listens there.
    """
    feed_topic = control_topic_of(feed)
    await engine.create_topic(feed_topic, _CONFIG, exist_ok=True)
    shared = await _read(engine, CDC_TOPIC)
    there = await _read(engine, feed_topic)
    for (kind, name), message in shared.items():
        if feed_in(name) != feed or kind == STATUS:
            continue
        if (kind, name) not in there:
            await engine.publish(feed_topic, Message(key=message.key, payload=message.payload))
        if kind == COMMAND:  # or a repetition would bring it back after it is done
            await engine.publish(CDC_TOPIC, Message(key=message.key, payload=None))


async def store(
    engine: StreamingEngine,
    kind: str,
    name: str,
    payload: dict[str, Any] | None,
    *,
    creates: bool = True,
) -> None:
    """Store a message, which replaces the one of the same kind and name. None deletes that.

    creates: False: do nothing if the topic does not exist, or if ACLs hide it.
    """
    topic = await (make_topic if creates else topic_of)(engine, feed_in(name))
    if creates or topic in engine.cluster.metadata.topics:
        await engine.publish(topic, Message(key=f"{kind}/{name}", payload=payload))


async def load[T](engine: StreamingEngine, kind: str, name: str, form: type[T]) -> T | None:
    """Return one message in a form of msgspec; None if it is absent, hidden or malformed."""
    with contextlib.suppress(Forbidden, msgspec.ValidationError):
        if (message := (await newest(engine, kind, feed_in(name))).get(name)) is not None:
            return msgspec.convert(message.payload, form, str_keys=True)
    return None


async def newest(engine: StreamingEngine, kind: str, feed: str) -> dict[str, Any]:
    """Return a feed's newest messages of a kind, by their names; none if ACLs hide its topic."""
    topic = await topic_of(engine, feed)
    messages = await _read(engine, topic) if topic in engine.cluster.metadata.topics else {}
    return {
        name: message
        for (of, name), message in messages.items()
        if (of, feed_in(name)) == (kind, feed)
    }


async def newest_of_all(engine: StreamingEngine, kind: str) -> dict[str, Any]:
    """As `newest`, for all feeds, from all control topics that this user may read."""
    topics = [ControlTopic(name) for name in await _visible(engine)]

    async def read(topic: ControlTopic) -> None:
        with contextlib.suppress(Forbidden, TopicNotFound):
            await topic.catch_up(engine.cluster, engine.deadline(None))

    await map_concurrently(read, topics)
    return newest_in(topics, kind)


class Traces(NamedTuple):
    """The records that the control topics have about a feed.

    keys: those of its messages, by topic.
    is_last: no other feed uses the shared topic. A feed's own topic belongs to its ACLs, and stays.
    """

    keys: dict[str, list[str]]
    is_last: bool


async def traces_of(engine: StreamingEngine, feed: str) -> Traces:
    keys: dict[str, list[str]] = {}
    is_last = False
    for topic in sorted({CDC_TOPIC, control_topic_of(feed)}.intersection(await _visible(engine))):
        with contextlib.suppress(Forbidden):
            names = await _read(engine, topic)
            if found := [f"{kind}/{name}" for kind, name in names if feed_in(name) == feed]:
                keys[topic] = found
            is_last |= topic == CDC_TOPIC and len(found) == len(names)
    topics = engine.cluster.metadata.topics
    has_others = any(info.settings.kind == FEED_KIND for t, info in topics.items() if t != feed)
    return Traces(keys, is_last and not has_others)


async def forget(engine: StreamingEngine, feed: str) -> None:
    """Delete the `Traces` of a feed."""
    keys, is_last = await traces_of(engine, feed)
    if is_last:
        with contextlib.suppress(Forbidden, TopicNotFound):
            await engine.delete_topic(CDC_TOPIC)
            keys.pop(CDC_TOPIC, None)
    for topic, some in keys.items():
        await engine.publish_many(topic, [Message(key=key, payload=None) for key in some])


async def _visible(engine: StreamingEngine) -> list[str]:
    """List the visible control topics. Asking by name could put a refusal into the audit log."""
    await engine.cluster.catch_up(None, engine.deadline(None))
    return [*filter(is_control_topic, engine.cluster.metadata.topics)]


async def _read(engine: StreamingEngine, topic: str) -> dict[tuple[str, str], Any]:
    """Return the newest messages of a topic, by kind and name."""
    control = ControlTopic(topic)
    with contextlib.suppress(TopicNotFound):
        await control.catch_up(engine.cluster, engine.deadline(None))
    return control.messages
