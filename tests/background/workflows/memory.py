"""Runs one workflow on a history in memory, with a clock that jumps to whatever is due next.

The worker's side is the real one. Only the coordinator is replaced, so a run takes milliseconds.
"""

import asyncio
import math
from contextlib import suppress
from types import SimpleNamespace

import msgspec

from aegis_cluster.background.task_queue.steps import Retries, SpawnWork
from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.client.message import from_record
from aegis_cluster.client.session import SandboxState
from aegis_cluster.client.subscriptions.holdings import MessageLock
from aegis_cluster.client.subscriptions.job import CURRENT_JOB, Job
from aegis_cluster.client.subscriptions.persistent import LeasedMessage
from aegis_cluster.client.subscriptions.task_runs import TaskRun
from aegis_cluster.client.tasks.results import encode_value
from aegis_cluster.client.workflows.attempt import Attempt
from aegis_cluster.client.workflows.calls import Outcome
from aegis_cluster.client.workflows.journal import Journal
from aegis_cluster.wire.messages.workflows import (
    NEWS,
    SUSPEND,
    Address,
    Entry,
    EntryKind,
    StoredEntry,
    WorkflowReply,
)
from aegis_cluster.wire.records import Record
from aegis_cluster.wire.task_header import TaskHeader
from aegis_cluster.wire.task_records import Failure

TOPIC = "runs"


class JumpingLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        super().__init__()
        self._now = 1_000_000.0
        self._selector.select = self._jump

    def _jump(self, timeout):
        self._now += timeout
        return []

    def time(self):
        return self._now


def now_ms():
    return round(asyncio.get_running_loop().time() * 1000)


def replace_cluster(patch):
    async def open_journal(session, message, *, begins):
        run = message.subscription
        return Journal(session, "run", run, await run.read(), asyncio.get_running_loop().time())

    async def spawn(work, key):
        seconds, fails = work.plan.args[1].payload.values()
        child = Address(TOPIC, 1, f"#{key}")
        return Outcome(mail=[(child, seconds, fails)], children=(child,))

    lingers = Attempt._lingers
    patch.setattr(Journal, "open", open_journal)
    patch.setattr(SpawnWork, "_try", spawn)
    patch.setattr(Attempt, "_lingers", lambda self: self._session.stays or lingers(self))


class MemoryRun:
    """Stands for the queue and the history of one task, whose function is `run`.

    stays: it never leaves its worker. crashes: its worker is killed around every write.
    """

    _consumer = None

    def __init__(self, *, stays=False, crashes=False):
        observer = SandboxState("")
        observer.crashed = set() if crashes else None
        self._session = SimpleNamespace(
            observer=observer,
            stays=stays,
            job_failed=lambda *_: None,
            cluster=SimpleNamespace(metadata=SimpleNamespace(topics={})),
        )
        self.entries = []
        self.news = 0
        self.outcome = None
        self.suspend = None
        self._is_released = False
        self._arrived = asyncio.Event()

    # ---- the history

    async def _note_steps(self, message, steps):
        pass

    def add(self, entry):
        self.entries.append(StoredEntry(msgspec.msgpack.encode(entry), now_ms(), 0))
        if entry.kind in NEWS:
            self.news += 1
            self._arrived.set()

    def signal(self, name, value=None):
        id = str(len(self.entries))
        self.add(Entry(EntryKind.SIGNAL, name, value=encode_value(value), signal=id))

    def _reply(self, history=()):
        return WorkflowReply(None, len(self.entries), 0, self.news, history, now_ms=now_ms())

    async def read(self):
        return self._reply(tuple(self.entries))

    def write(self, entries, mail):
        loop = asyncio.get_running_loop()
        for entry in entries:
            self.add(entry)
        for child, seconds, fails in mail:
            state, value = ("failed", Failure("no").encode()) if fails else ("succeeded", b"")
            report = Entry(EntryKind.REPORT, state, value=value, children=(child,))
            loop.call_later(seconds, self.add, report)
        written = loop.create_future()
        written.set_result(self._reply())
        return written

    async def until_news(self, seen):
        while self.news <= seen:
            self._arrived.clear()
            await self._arrived.wait()

    # ---- the queue

    async def release(self, message, data):
        self._is_released = True
        self.suspend = data and SUSPEND.decode(data)

    async def nack(self, message, **_):
        pass

    @property
    def held(self):
        return self.suspend and self.suspend.awaited.held

    async def work(self, tasks, until_ms=math.inf):
        """Deliver the task until it ends, is held, or is suspended after a time."""
        tasks.__dict__["_step_retries"] = Retries(3, Backoff(100, 1_000, jitter=0))
        while self.outcome is None:
            await self._deliver(tasks)
            if (suspend := self.suspend) is None:
                continue
            if suspend.is_cancelled:
                self.outcome = "cancelled"
            elif self.held or now_ms() >= until_ms:
                return
            else:
                with suppress(TimeoutError):
                    wake_in_ms = suspend.wake_in_ms
                    async with asyncio.timeout(None if wake_in_ms is None else wake_in_ms / 1000):
                        await self.until_news(suspend.news)

    async def _deliver(self, tasks):
        record = Record(0, 0, None, None, [("function", b"run")])
        message = LeasedMessage(from_record(TOPIC, 0, record), MessageLock(1, 0, 1, 1), self)
        message.task = TaskRun("run", TaskHeader())
        CURRENT_JOB.set(Job(message))
        self._is_released = False
        self.suspend = None
        try:
            result = await tasks._run(SimpleNamespace(session=self._session), message)
        except Exception as error:  # noqa: BLE001 - it is the outcome
            self.outcome = type(error).__name__
        else:
            self.outcome = None if self._is_released else ("succeeded", result)
