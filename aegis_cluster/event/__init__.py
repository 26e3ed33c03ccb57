"""The event store: programs append events to streams, read them, and subscribe to them.

Each event of a stream gets a version; versions start at 0 and have no gaps. An append can require
the version that it expects. An `EventStore` uses an engine and a topic of kind `eventstore`.
Aggregates are plain classes that apply events.

    store = EventStore(engine)
    await store.append("account-123", [Event("AccountCreated", {"owner": "Alice"})],
                       expected_version=ExpectedVersion.NO_STREAM)
    account = Account.from_events(await store.load("account-123"))

A frame's *annotation* has the streams and versions of its events, its *stamp* (a logical timestamp
that orders appends across partitions), and *ranks* (the order of the streams in an append to
several). To *seal* a partition at a stamp makes its leader give only higher ones from then on.

The rule it protects: a stored event never changes, and an append that is repeated stores its events
only once.
"""

from aegis_cluster.errors import StreamDeleted, SubjectKeyMissing, WrongExpectedVersion
from aegis_cluster.event.aggregate import AggregateRoot
from aegis_cluster.event.consumer import EventConsumer, LeasedEvent
from aegis_cluster.event.log import TOPIC
from aegis_cluster.event.model import Appended, Event, ExpectedVersion, StreamInfo
from aegis_cluster.event.outgoing import Outgoing
from aegis_cluster.event.postgres_target import PostgresTarget
from aegis_cluster.event.projection import ProjectionRunner
from aegis_cluster.event.projections.base import Projection, StateProjection
from aegis_cluster.event.snapshot_plan import AggregateSnapshots
from aegis_cluster.event.store import EventStore
from aegis_cluster.event.subjects import ERASED, SubjectErased, SubjectKeys
from aegis_cluster.event.subscription import EventSubscription, Position
from aegis_cluster.event.target import SQLiteTarget, Target

__all__ = [
    "ERASED",
    "TOPIC",
    "AggregateRoot",
    "AggregateSnapshots",
    "Appended",
    "Event",
    "EventConsumer",
    "EventStore",
    "EventSubscription",
    "ExpectedVersion",
    "LeasedEvent",
    "Outgoing",
    "Position",
    "PostgresTarget",
    "Projection",
    "ProjectionRunner",
    "SQLiteTarget",
    "StateProjection",
    "StreamDeleted",
    "StreamInfo",
    "SubjectErased",
    "SubjectKeyMissing",
    "SubjectKeys",
    "Target",
    "WrongExpectedVersion",
]
