"""All transactional clients of one simulation, and the faults of these clients.

They model a bank, and move money between accounts: workers do so for orders that they consume, and
tellers on their own. Both are called movers. An auditor reads the committed records.

The rule it protects: their random decisions come from a generator of their own, so that runs
without transactions do not change.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.connection.coordinators import positions_of
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import GROUPS_TOPIC, TRANSACTIONS_TOPIC, TopicPartition
from aegis_cluster.testing.load.auditor import Auditor, LastReader
from aegis_cluster.testing.load.clients import Client, LoadTopic, Producer, TopicMaker
from aegis_cluster.testing.load.mover import ACCOUNTS
from aegis_cluster.testing.load.worker import (
    BALANCES,
    GROUP,
    ORDERS,
    RESULTS,
    OrderHandler,
    TransferClient,
)
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from aegis_cluster.testing.verdicts.checkers import settled
from aegis_cluster.testing.verdicts.history import History
from aegis_cluster.testing.verdicts.transaction_history import Position, TransactionHistory

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.plan import TransactionLoad
    from aegis_cluster.testing.simulator.network import Network
    from aegis_cluster.testing.simulator.scheduler import Scheduler

LIVES_MAX: Final = 12
"""The limit for the processes of one transactional id, one after the other."""
SETTLE_US: Final = 5 * SECOND
"""The time after its timeout within which an abandoned transaction must be aborted."""


class _OffsetWatcher(Client):
    """Asks for the committed offsets of the group regularly: they must not decrease."""

    def __init__(self, *, record: TransactionHistory, **rest: Any) -> None:
        self.positions: dict[TopicPartition, int] = {}
        self.ends: dict[int, int] = {}
        self._record = record
        super().__init__(**rest)

    async def work(self, engine: StreamingEngine) -> None:
        await asyncio.gather(self._watch(engine), self._watch_ends(engine))

    async def _watch_ends(self, engine: StreamingEngine) -> None:
        while True:
            with suppress(AegisError):
                offsets = await engine.offsets(ORDERS, timeout=1)
                self.ends = {number: bounds.high_watermark for number, bounds in offsets.items()}
            await asyncio.sleep(0.2)

    async def _watch(self, engine: StreamingEngine) -> None:
        while True:
            asked_us = self.now_us
            stable = self._rng.random() < 0.5
            with suppress(AegisError):
                deadline = engine.deadline(1)
                positions = await positions_of(engine.cluster, GROUP, None, deadline, stable=stable)
                for partition, committed in positions.items():
                    offset = self.positions[partition] = max(0, committed.offset)
                    position = Position(partition, offset, asked_us, self.now_us, stable=stable)
                    self._record.positions.append(position)
            await asyncio.sleep(0.2)


class TransactionRun:
    """The transactional clients of a simulation.

    client: gives the arguments of a new client.
    """

    def __init__(
        self,
        load: TransactionLoad,
        rng: random.Random,
        *,
        scheduler: Scheduler,
        network: Network,
        client: Callable[[], dict[str, Any]],
    ) -> None:
        self.load = load
        self.record = TransactionHistory()
        self.orders = History()
        """The writes of the orders, as their producer has seen them."""
        self.topics = {
            name: LoadTopic(name)
            for name in (GROUPS_TOPIC, TRANSACTIONS_TOPIC, ORDERS, RESULTS, ACCOUNTS, BALANCES)
        }
        self.repeated_requests = 0
        self._rng = rng
        self._scheduler = scheduler
        self._network = network
        self._new_client = client
        self._numbers = itertools.count(1)
        self._movers: list[OrderHandler | TransferClient] = []
        """All workers and tellers that were ever started."""
        self._now: dict[str, OrderHandler | TransferClient] = {}
        """The newest one of each transactional id."""
        self._lives: dict[str, int] = {}
        self._active = False

    # ---- beginning

    def make_topics(self) -> None:
        load = self.load
        wanted = {
            ORDERS: TopicConfig(partitions=load.inputs),
            RESULTS: TopicConfig(partitions=2),
            ACCOUNTS: TopicConfig(partitions=load.accounts),
            BALANCES: TopicConfig(partitions=1, cleanup="compact"),
        }
        self._maker = TopicMaker(topics=self.topics, wanted=wanted, **self._client())

    def topics_made(self) -> bool:
        return self._maker.done

    def _client(self) -> dict[str, Any]:
        return {**self._new_client(), "rng": random.Random(self._rng.getrandbits(64))}

    def _mover(self) -> dict[str, Any]:
        return {
            **self._client(),
            "topics": self.topics,
            "record": self.record,
            "numbers": self._numbers,
            "timeout_ms": self.load.timeout_ms,
            "aborted": self.load.aborted,
        }

    def _partitions(self, *topics: str) -> list[TopicPartition]:
        return [
            TopicPartition(topic, number)
            for topic in topics
            for number in range(len(self.topics[topic].log_ids))
        ]

    def begin(self) -> None:
        """Start all clients."""
        load = self.load
        record = self.record
        self._active = True
        record.lists = set(self._partitions(ACCOUNTS))
        record.compacted = set(self._partitions(BALANCES))
        record.one_writer_at_a_time = load.inputs == 1 and not load.tellers
        for number in range(load.workers):
            self._start_process_for(f"worker-{number}")
        for number in range(load.tellers):
            self._start_process_for(f"teller-{number}")
        rest = {**self._client(), "history": self.orders, "topic": self.topics[ORDERS]}
        self._producer = Producer(deadline_s=3.0, **rest)
        partitions = self._partitions(RESULTS, ACCOUNTS)
        self._auditor = Auditor(partitions=partitions, record=record, **self._client())
        self._watcher = _OffsetWatcher(record=record, **self._client())
        self._scheduler.after(0, self._send_order)
        self._scheduler.after(SECOND // 2, self._inject_fault)

    def _start_process_for(self, name: str) -> None:
        self._lives[name] = self._lives.get(name, 0) + 1
        new_client: OrderHandler | TransferClient
        if name.startswith("worker"):
            load = self.load
            load_options = {"think_us": load.think_us, "balance_bytes": load.balance_bytes}
            new_client = OrderHandler(name=name, **load_options, **self._mover())
        else:
            new_client = TransferClient(name=name, **self._mover())
        self._network.repeat_requests_of(new_client.program.port.machine)
        self._movers.append(new_client)
        self._now[name] = new_client

    def _send_order(self) -> None:
        if self._active:
            partition = self._rng.randrange(self.load.inputs)
            self._producer.publish(partition, self._rng.choice((1, 1, 3)))
            self._scheduler.after(self._rng.randrange(50 * MS, 250 * MS), self._send_order)

    # ---- faults

    def _inject_fault(self) -> None:
        """Pause or kill a client, or replace it while it continues, and plan the next fault."""
        if not self._active:
            return
        name = self._rng.choice(sorted(self._now))
        victim = self._now[name]
        kind = self._rng.choice(self.load.fault_kinds)
        if "freeze" in kind or "frozen" in kind:
            victim.program.pause()
            pause_us = self._rng.choice((300, 1_200, 3_000)) * MS
            self._scheduler.after(pause_us, victim.program.resume)
        if kind == "crash":
            victim.close()
        if kind not in ("freeze",) and self._lives[name] < LIVES_MAX:
            self._start_process_for(name)
        pause_us = int(self._rng.expovariate(1 / self.load.fault_every_us)) + MS
        self._scheduler.after(pause_us, self._inject_fault)

    # ---- the end

    def stop_faults(self) -> None:
        """Send no more orders. Tellers end; workers continue until every order is handled."""
        self._active = False
        for name, mover in sorted(self._now.items()):
            if isinstance(mover, TransferClient):
                mover.stopping = True
            elif mover.closed:
                self._start_process_for(name)
        for mover in self._movers:
            mover.hurries = True  # no more deliberate aborts or delays

    def is_drained(self) -> bool:
        """Whether the group has committed the position after every order."""
        at = self._watcher.positions
        ends = self._watcher.ends
        return (
            settled(self.orders.writes)
            and len(ends) == self.load.inputs
            and all(at.get(TopicPartition(ORDERS, n), 0) >= end for n, end in ends.items())
        )

    def stop(self) -> None:
        """Let all workers and tellers end after their present transaction."""
        for mover in self._movers:
            mover.stopping = True

    def has_stopped(self) -> bool:
        return all(mover.closed for mover in self._movers)

    def go(self) -> None:
        """End the processes of all clients."""
        for client in (*self._movers, self._watcher, self._auditor, self._producer):
            client.close()

    def read_back(self) -> None:
        """Read all topics. A transaction that is still open after its timeout is reported by
        `hanging`."""
        self.last_reader = LastReader(
            topics=[RESULTS, ACCOUNTS, BALANCES],
            inputs=ORDERS,
            record=self.record,
            settle_us=self.load.timeout_ms * MS + SETTLE_US,
            **self._client(),
        )

    def is_read(self) -> bool:
        return not self.last_reader.left

    def hanging(self) -> list[str]:
        """The partitions that cannot be read to their end, because a transaction is still open."""
        return [text for _, text in sorted(self.last_reader.hanging.items())]
