"""The package's classes for code that blocks: scripts, notebooks, threads.

An engine of `aegis_cluster` runs on an event loop in a thread of its own. Every call here runs the
call of the same name there and waits for its result. `aegis_cluster` documents what a call does,
takes and raises.

    from aegis_cluster.sync import StreamingEngine

    with StreamingEngine.open("./data") as engine:
        engine.create_topic("orders", exist_ok=True)
        engine.publish("orders", {"id": 1})

Several threads may use an engine at the same time, but only one thread may use a subscriber. In a
forked process, an engine of `connect` and its objects connect again by themselves.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.basics.lazy_imports import lazy_imports

if TYPE_CHECKING:
    from aegis_cluster.sync.background import Background as Background
    from aegis_cluster.sync.background import Setup as Setup
    from aegis_cluster.sync.background import Worker as Worker
    from aegis_cluster.sync.changes import CDCEngine as CDCEngine
    from aegis_cluster.sync.changes import ChangeSubscription as ChangeSubscription
    from aegis_cluster.sync.changes import DebeziumPublisher as DebeziumPublisher
    from aegis_cluster.sync.changes import Mirror as Mirror
    from aegis_cluster.sync.changes import OutboxRouter as OutboxRouter
    from aegis_cluster.sync.engine import Channel as Channel
    from aegis_cluster.sync.engine import StreamingEngine as StreamingEngine
    from aegis_cluster.sync.events import EventConsumer as EventConsumer
    from aegis_cluster.sync.events import EventStore as EventStore
    from aegis_cluster.sync.events import EventSubscription as EventSubscription
    from aegis_cluster.sync.events import LeasedEvent as LeasedEvent
    from aegis_cluster.sync.events import ProjectionRunner as ProjectionRunner
    from aegis_cluster.sync.lazy_engine import LazyEngine as LazyEngine
    from aegis_cluster.sync.leases import Lease as Lease
    from aegis_cluster.sync.messages import Receipt as Receipt
    from aegis_cluster.sync.messages import ReceivedMessage as ReceivedMessage
    from aegis_cluster.sync.processors import MaterializedView as MaterializedView
    from aegis_cluster.sync.processors import Running as Running
    from aegis_cluster.sync.processors import StreamProcessor as StreamProcessor
    from aegis_cluster.sync.producers import Pending as Pending
    from aegis_cluster.sync.producers import Producer as Producer
    from aegis_cluster.sync.producers import Transaction as Transaction
    from aegis_cluster.sync.queues import LeasedMessage as LeasedMessage
    from aegis_cluster.sync.queues import PersistentSubscription as PersistentSubscription
    from aegis_cluster.sync.scheduler import Scheduler as Scheduler
    from aegis_cluster.sync.subscribers import ConsumerGroup as ConsumerGroup
    from aegis_cluster.sync.subscribers import Subscriber as Subscriber
    from aegis_cluster.sync.tasks import Task as Task

__all__, _find = lazy_imports(
    __name__,
    {
        "background": "Background Setup Worker",
        "changes": "CDCEngine ChangeSubscription DebeziumPublisher Mirror OutboxRouter",
        "engine": "Channel StreamingEngine",
        "events": "EventConsumer EventStore EventSubscription LeasedEvent ProjectionRunner",
        "lazy_engine": "LazyEngine",
        "leases": "Lease",
        "messages": "Receipt ReceivedMessage",
        "producers": "Pending Producer Transaction",
        "queues": "LeasedMessage PersistentSubscription",
        "subscribers": "ConsumerGroup Subscriber",
        "processors": "MaterializedView Running StreamProcessor",
        "tasks": "Task",
        "scheduler": "Scheduler",
    },
)

if not TYPE_CHECKING:  # otherwise type checkers would accept every misspelt name
    __getattr__ = _find
