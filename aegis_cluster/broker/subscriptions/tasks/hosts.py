"""What a manager needs of its queue and of its coordinator, which both use the manager in turn."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.frames import Stamp
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.subscriptions.commands import Key
    from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher, Lock
    from aegis_cluster.broker.subscriptions.table import Subscription, SubscriptionFold
    from aegis_cluster.broker.subscriptions.task_dispatcher import TaskDispatcher
    from aegis_cluster.ids import LogId, LogIndex


class Queue(Protocol):
    """See `LiveSubscription`."""

    state: Subscription
    dispatcher: Dispatcher
    index: LogIndex

    @property
    def tasks(self) -> TaskDispatcher | None: ...

    @property
    def log_ms(self) -> int: ...

    def is_unfinished(self, log: LogId, offset: int) -> bool: ...

    def attempt_under(self, lock: Lock) -> tuple[str, int]: ...

    def serve(self) -> None: ...


class Host(Protocol):
    """See `LiveSubscriptions`."""

    partition: Partition
    fold: SubscriptionFold

    @property
    def live(self) -> Mapping[Key, Queue]: ...

    @property
    def managers(self) -> Mapping[Key, object]: ...

    @property
    def now_ms(self) -> int: ...

    @property
    def is_current(self) -> bool: ...

    def at(self, now_ms: int) -> None: ...

    def wake(self, key: Key) -> None: ...

    def find(self, key: Key) -> Queue | None: ...

    def restart_dispatch(self, live: Any) -> None: ...

    def write(self, commands: Sequence[Any]) -> Stamp: ...

    def answer_at(self, index: LogIndex, exchange: Exchange, fields: Iterable[Any]) -> None: ...
