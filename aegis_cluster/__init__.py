"""Aegis Cluster: topics, replicated by Raft, that survive `kill -9`.

    async with StreamingEngine.open("./data") as engine:
        await engine.create_topic("orders", exist_ok=True)
        await engine.publish("orders", {"amount": 99.99}, key="order-1")

Programs use the names below; everything else is internal. `engine` has the calls of a program.
`client` has the producers, subscribers and subscriptions behind these calls, `wire` the messages
between clients and nodes, and `broker` the node. `event`, `cdc` and `stream` use `engine` as a
program does; `sync` has the same classes for code that blocks.

A name is imported on first use (PEP 562), so that a command or a node loads no more than it needs.
PYTEST_DONT_REWRITE keeps pytest from warning if the package was imported before it started.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.basics.lazy_imports import lazy_imports
from aegis_cluster.versions import PROGRAM as __version__

if TYPE_CHECKING:
    from aegis_cluster.background import Background as Background
    from aegis_cluster.background import Setup as Setup
    from aegis_cluster.background.scheduling.schedule import Schedule as Schedule
    from aegis_cluster.background.scheduling.schedule import Scheduler as Scheduler
    from aegis_cluster.background.task_queue.function import TaskFunction as TaskFunction
    from aegis_cluster.background.task_queue.handle import BlockingTaskHandle as BlockingTaskHandle
    from aegis_cluster.background.task_queue.handle import TaskHandle as TaskHandle
    from aegis_cluster.background.task_queue.job import BlockingTaskJob as BlockingTaskJob
    from aegis_cluster.background.task_queue.job import TaskJob as TaskJob
    from aegis_cluster.background.task_queue.queue import TaskQueue as TaskQueue
    from aegis_cluster.background.worker import Worker as Worker
    from aegis_cluster.backup.summary import BackupInfo as BackupInfo
    from aegis_cluster.client.health import Health as Health
    from aegis_cluster.client.message import BatchReceipt as BatchReceipt
    from aegis_cluster.client.message import KafkaHeaders as KafkaHeaders
    from aegis_cluster.client.message import Message as Message
    from aegis_cluster.client.message import Offset as Offset
    from aegis_cluster.client.message import PartitionOffsets as PartitionOffsets
    from aegis_cluster.client.message import Receipt as Receipt
    from aegis_cluster.client.message import ReceivedMessage as ReceivedMessage
    from aegis_cluster.client.publish.delayed import DelayedCount as DelayedCount
    from aegis_cluster.client.publish.delayed import DelayedMessage as DelayedMessage
    from aegis_cluster.client.publish.pending import Pending as Pending
    from aegis_cluster.client.publish.producer import Producer as Producer
    from aegis_cluster.client.publish.producer import ProducerConfig as ProducerConfig
    from aegis_cluster.client.publish.transaction import Transaction as Transaction
    from aegis_cluster.client.publish.transaction import TransactionOutcome as TransactionOutcome
    from aegis_cluster.client.publish.transactional_ids import PastOutcome as PastOutcome
    from aegis_cluster.client.publish.transactional_ids import (
        TransactionDescription as TransactionDescription,
    )
    from aegis_cluster.client.publish.transactional_ids import (
        TransactionListing as TransactionListing,
    )
    from aegis_cluster.client.read.checkpoint import Checkpoint as Checkpoint
    from aegis_cluster.client.read.consumer_group import ConsumerGroup as ConsumerGroup
    from aegis_cluster.client.read.consumer_group import GroupDescription as GroupDescription
    from aegis_cluster.client.read.consumer_group import GroupListing as GroupListing
    from aegis_cluster.client.read.consumer_group import MemberDescription as MemberDescription
    from aegis_cluster.client.read.continuity import CheckpointStatus as CheckpointStatus
    from aegis_cluster.client.read.continuity import Continuity as Continuity
    from aegis_cluster.client.read.filters import EventFilter as EventFilter
    from aegis_cluster.client.read.search import FoundMessage as FoundMessage
    from aegis_cluster.client.read.subscribe_config import AckMode as AckMode
    from aegis_cluster.client.read.subscribe_config import DeliveryMode as DeliveryMode
    from aegis_cluster.client.read.subscribe_config import SubscribeConfig as SubscribeConfig
    from aegis_cluster.client.read.subscriber import MessageBatch as MessageBatch
    from aegis_cluster.client.read.subscriber import Subscriber as Subscriber
    from aegis_cluster.client.subscriptions.hooks import add_job_hook as add_job_hook
    from aegis_cluster.client.subscriptions.hooks import remove_job_hook as remove_job_hook
    from aegis_cluster.client.subscriptions.job_terms import PermanentError as PermanentError
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage as LeasedMessage
    from aegis_cluster.client.subscriptions.persistent import ParkedMessage as ParkedMessage
    from aegis_cluster.client.subscriptions.persistent import PersistentConfig as PersistentConfig
    from aegis_cluster.client.subscriptions.persistent import (
        PersistentSubscription as PersistentSubscription,
    )
    from aegis_cluster.client.subscriptions.persistent import Strategy as Strategy
    from aegis_cluster.client.subscriptions.persistent import (
        SubscriptionDescription as SubscriptionDescription,
    )
    from aegis_cluster.client.subscriptions.persistent import (
        SubscriptionListing as SubscriptionListing,
    )
    from aegis_cluster.client.subscriptions.postponing import Postpone as Postpone
    from aegis_cluster.client.subscriptions.replay import DeadLetter as DeadLetter
    from aegis_cluster.client.tasks.outbox_task import OutboxTask as OutboxTask
    from aegis_cluster.client.tasks.status import TaskAttempt as TaskAttempt
    from aegis_cluster.client.tasks.status import TaskStatus as TaskStatus
    from aegis_cluster.client.tasks.task import Task as Task
    from aegis_cluster.client.tasks.timeline import TaskStep as TaskStep
    from aegis_cluster.client.topic_description import TopicDescription as TopicDescription
    from aegis_cluster.client.topics import TopicConfig as TopicConfig
    from aegis_cluster.client.workflows.outputs import Step as Step
    from aegis_cluster.engine import Channel as Channel
    from aegis_cluster.engine import EngineStats as EngineStats
    from aegis_cluster.engine import StreamingEngine as StreamingEngine
    from aegis_cluster.errors import AegisError as AegisError
    from aegis_cluster.errors import ConfigError as ConfigError
    from aegis_cluster.errors import Forbidden as Forbidden
    from aegis_cluster.errors import GroupNotFound as GroupNotFound
    from aegis_cluster.errors import IncompatibleSchema as IncompatibleSchema
    from aegis_cluster.errors import LockLost as LockLost
    from aegis_cluster.errors import MessageTooLarge as MessageTooLarge
    from aegis_cluster.errors import Misuse as Misuse
    from aegis_cluster.errors import OutcomeUnknown as OutcomeUnknown
    from aegis_cluster.errors import PartlyPublished as PartlyPublished
    from aegis_cluster.errors import ProducerFenced as ProducerFenced
    from aegis_cluster.errors import Refused as Refused
    from aegis_cluster.errors import RequestTimeout as RequestTimeout
    from aegis_cluster.errors import ResultExpired as ResultExpired
    from aegis_cluster.errors import ResultTimeout as ResultTimeout
    from aegis_cluster.errors import SignalTimeout as SignalTimeout
    from aegis_cluster.errors import TaskCancelled as TaskCancelled
    from aegis_cluster.errors import TaskExpired as TaskExpired
    from aegis_cluster.errors import TaskFailed as TaskFailed
    from aegis_cluster.errors import TaskNotFound as TaskNotFound
    from aegis_cluster.errors import TopicExists as TopicExists
    from aegis_cluster.errors import TopicFull as TopicFull
    from aegis_cluster.errors import TopicNotFound as TopicNotFound
    from aegis_cluster.errors import TransactionAborted as TransactionAborted
    from aegis_cluster.errors import Unauthorized as Unauthorized
    from aegis_cluster.errors import Unavailable as Unavailable
    from aegis_cluster.errors import UnsupportedPayload as UnsupportedPayload
    from aegis_cluster.errors import WorkflowChanged as WorkflowChanged
    from aegis_cluster.ids import TopicPartition as TopicPartition
    from aegis_cluster.security.keys import ClientKeys as ClientKeys

_names, _find = lazy_imports(
    __name__,
    {
        "background": "Background Setup",
        "backup.summary": "BackupInfo",
        "client.health": "Health",
        "client.message": "BatchReceipt KafkaHeaders Message Offset PartitionOffsets Receipt"
        " ReceivedMessage",
        "client.publish.delayed": "DelayedCount DelayedMessage",
        "client.publish.pending": "Pending",
        "client.publish.producer": "Producer ProducerConfig",
        "client.publish.transaction": "Transaction TransactionOutcome",
        "client.publish.transactional_ids": "PastOutcome TransactionDescription TransactionListing",
        "client.read.checkpoint": "Checkpoint",
        "client.read.consumer_group": "ConsumerGroup GroupDescription GroupListing"
        " MemberDescription",
        "client.read.continuity": "CheckpointStatus Continuity",
        "client.read.filters": "EventFilter",
        "client.read.search": "FoundMessage",
        "client.read.subscribe_config": "AckMode DeliveryMode SubscribeConfig",
        "client.read.subscriber": "MessageBatch Subscriber",
        "client.subscriptions.hooks": "add_job_hook remove_job_hook",
        "client.subscriptions.persistent": "LeasedMessage ParkedMessage PersistentConfig"
        " PersistentSubscription Strategy SubscriptionDescription SubscriptionListing",
        "client.subscriptions.job_terms": "PermanentError",
        "client.subscriptions.postponing": "Postpone",
        "client.subscriptions.replay": "DeadLetter",
        "client.tasks.status": "TaskAttempt TaskStatus",
        "client.tasks.task": "Task",
        "client.topic_description": "TopicDescription",
        "client.topics": "TopicConfig",
        "engine": "Channel EngineStats StreamingEngine",
        "errors": "AegisError ConfigError Forbidden GroupNotFound IncompatibleSchema"
        " LockLost MessageTooLarge Misuse"
        " OutcomeUnknown PartlyPublished ProducerFenced Refused RequestTimeout"
        " ResultTimeout SignalTimeout TaskCancelled TaskExpired TaskFailed TaskNotFound"
        " ResultExpired TopicFull"
        " TopicExists TopicNotFound TransactionAborted Unauthorized Unavailable"
        " UnsupportedPayload WorkflowChanged",
        "ids": "TopicPartition",
        "background.scheduling.schedule": "Schedule Scheduler",
        "security.keys": "ClientKeys",
        "background.task_queue.function": "TaskFunction",
        "background.task_queue.handle": "BlockingTaskHandle TaskHandle",
        "background.task_queue.job": "BlockingTaskJob TaskJob",
        "client.workflows.outputs": "Step",
        "client.tasks.timeline": "TaskStep",
        "background.task_queue.queue": "TaskQueue",
        "client.tasks.outbox_task": "OutboxTask",
        "background.worker": "Worker",
    },
)
__all__ = ["__version__", *_names]


if not TYPE_CHECKING:  # otherwise type checkers would accept every misspelt name
    __getattr__ = _find


def __dir__() -> list[str]:
    return __all__
