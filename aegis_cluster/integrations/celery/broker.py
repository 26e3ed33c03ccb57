"""AMQP's exchanges, bindings and queues, for all channels of a process."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.subscriptions.providing import OpenedQueues
from aegis_cluster.errors import AegisError, Misuse
from aegis_cluster.integrations.celery.bindings import MAILBOXES, Binding, Bindings
from aegis_cluster.integrations.celery.mailboxes import Mailbox, Mailboxes
from aegis_cluster.integrations.celery.queues import TopicQueue
from aegis_cluster.integrations.celery.revocations import Revocations

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.integrations.celery.envelope import Envelope
    from aegis_cluster.integrations.celery.reader import QueueConsumer

NOTICE_AGE_S: Final = 1.0
"""Events are many, so they are routed by bindings of up to this age."""
PRIORITY_AGE_S: Final = 5.0
"""How old a sender's knowledge of another process's `x-max-priority` may be."""

log = logging.getLogger(__name__)


class Broker:
    """Belongs to the event loop of the engine."""

    def __init__(self, engine: StreamingEngine, prefix: str) -> None:
        self._engine = engine
        self._prefix = prefix
        self.bindings = Bindings(engine, f"{prefix}._bindings")
        self.mailboxes = Mailboxes(engine, prefix)
        self.ack_timeout: Seconds | None = None
        """The timeout of the queues that this process creates."""
        self.kinds: dict[str, str] = {}
        """The kinds of the exchanges that this process has declared."""
        self._undecided: set[str] = set()
        """Queues that become mailboxes if they are bound to a fanout exchange."""
        self._highest: dict[str, int] = {}
        """The `x-max-priority` of the queues that this process has declared with one."""
        self._opened = OpenedQueues()
        self._warning = RepeatedWarning(log)

    def _queue(self, name: str) -> TopicQueue:
        return TopicQueue(self._engine, self._prefix, name, self.ack_timeout)

    async def reach(self, timeout: float | None) -> None:
        """Raise `Unavailable` unless a node answers. Deleted topics are then created again."""
        await self._engine.cluster.catch_up(None, self._engine.deadline(timeout))

    # ---- declaring

    async def declare(
        self, name: str, arguments: Mapping[str, Any], *, exclusive: bool, auto_delete: bool
    ) -> None:
        """`auto_delete` alone makes no mailbox: workers may share such a queue, and each would get
        all of its tasks."""
        expires_s = arguments.get("x-expires", 0) / 1000
        if exclusive or (auto_delete and expires_s and not await self._queue(name).exists()):
            self.mailboxes.declare(name, expires_s)
            return
        if highest := int(arguments.get("x-max-priority") or 0):
            self._highest[name] = highest
            await self.bindings.set_highest(name, highest)
        if auto_delete:
            self._undecided.add(name)
        else:
            await self._queue(name).create()

    async def bind(self, name: str, exchange: str, key: str) -> None:
        binding = Binding(exchange, self.kinds.get(exchange, "direct"), key, name)
        is_broadcast = binding.kind == "fanout" and name in self._undecided
        if is_broadcast or self.mailboxes.get(name) is not None:
            self._undecided.discard(name)
            await self.mailboxes.bind(binding)
            binding = Binding(exchange, "fanout", "", MAILBOXES)
        await self.bindings.add(binding)

    async def unbind(self, name: str, exchange: str, key: str) -> None:
        def is_meant(binding: Binding) -> bool:
            return (binding.queue, binding.exchange, binding.key) == (name, exchange, key)

        if (mailbox := self.mailboxes.get(name)) is not None:
            mailbox.bindings -= {binding for binding in mailbox.bindings if is_meant(binding)}
        else:
            await self.bindings.remove(filter(is_meant, await self.bindings.all()))

    async def size(self, name: str) -> int | None:
        """None: there is no such queue."""
        if (mailbox := self.mailboxes.get(name)) is not None:
            return len(mailbox)
        queue = self._queue(name)
        return await queue.size() if await queue.exists() else None

    async def purge(self, name: str) -> int:
        mailbox = self.mailboxes.get(name)
        return await self._queue(name).purge() if mailbox is None else mailbox.purge()

    async def delete(self, name: str) -> None:
        if self.mailboxes.get(name) is not None:
            self.mailboxes.delete(name)
        else:
            await self.bindings.remove(b for b in await self.bindings.all() if b.queue == name)
            await self.bindings.set_highest(name, 0)
            self._highest.pop(name, None)
            await self._queue(name).delete()

    async def delete_exchange(self, name: str) -> None:
        self.kinds.pop(name, None)
        bound = await self.bindings.all()
        await self.bindings.remove(b for b in bound if b.exchange == name and b.queue != MAILBOXES)

    # ---- sending

    async def publish(
        self, exchange: str, key: str, envelope: Envelope, timeout: float | None = None
    ) -> None:
        """Publish a message, and return when it is on disk."""
        if exchange.endswith(".pidbox") and not exchange.startswith("reply."):
            await Revocations(self._engine, self._prefix).record(envelope)
        await self._mailbox(envelope.properties.get("reply_to") or "")
        names = await (
            self._bound_to(exchange, key, envelope, timeout)
            if exchange
            else self._named(key, envelope, timeout)
        )
        for name in names:
            if name == MAILBOXES:
                await self.mailboxes.send(exchange, key, envelope, timeout)
            else:
                priority = envelope.priority(await self._highest_of(name, envelope, timeout))
                await self._queue(name).put(envelope, priority, timeout)
        if not names and envelope.is_task:
            raise Misuse(
                f"The task {envelope.headers.get('id')} was not sent: no queue is bound to the"
                f" exchange {exchange!r} for the key {key!r}. Add such a queue to task_queues."
            )

    async def _highest_of(self, name: str, envelope: Envelope, timeout: float | None) -> int:
        """A sender that routes by a key, or has other settings, has not declared the queue so."""
        if name in self._highest:
            return self._highest[name]
        if envelope.priority_number:
            await self.bindings.all(age_s=PRIORITY_AGE_S, timeout=timeout)
        return self.bindings.highest(name)

    async def notify(self, exchange: str, key: str, envelope: Envelope) -> None:
        """Publish a message whose sender does not wait."""
        try:
            await self.publish(exchange, key, envelope)
        except AegisError as error:
            self._warning.warn("notice", f"Messages to the exchange {exchange} are lost: {error}")

    async def _named(self, name: str, envelope: Envelope, timeout: float | None) -> list[str]:
        """A reply to a queue that does not exist is for the mailbox of another process."""
        if await self._mailbox(name) is not None:
            return [MAILBOXES]
        is_known = envelope.is_task or name in self._undecided
        return [name if is_known or await self._queue(name).exists(timeout) else MAILBOXES]

    async def _bound_to(
        self, exchange: str, key: str, envelope: Envelope, timeout: float | None
    ) -> list[str]:
        for age_s in (NOTICE_AGE_S, 0) if envelope.is_notice else (0,):
            bindings = await self.bindings.all(age_s=age_s, timeout=timeout)
            if names := {binding.queue for binding in bindings if binding.takes(exchange, key)}:
                break
        return sorted(names)

    # ---- receiving

    async def consume(
        self,
        name: str,
        capacity: Callable[[], int],
        wake: Callable[[], None],
        ack_timeout: Seconds | None,
    ) -> QueueConsumer | Mailbox:
        if (mailbox := await self._mailbox(name)) is not None:
            mailbox.wakes.append(wake)
            return mailbox
        await self.bindings.set_highest(name, self._highest.get(name, 0))  # its workers decide
        reader = await self._reader(name, capacity, wake, ack_timeout)
        reader.start()
        return reader

    async def cancel(
        self, name: str, source: QueueConsumer | Mailbox, wake: Callable[[], None]
    ) -> None:
        if not isinstance(source, Mailbox):
            await source.stop()
            return
        source.wakes.remove(wake)
        if not source.wakes and self.mailboxes.get(name) is source:
            self.mailboxes.delete(name)

    async def fetch_one(
        self, name: str, ack_timeout: Seconds | None
    ) -> QueueConsumer | Mailbox | None:
        """Return a source with the next message of a queue; None if it has none."""
        if (mailbox := await self._mailbox(name)) is not None:
            return mailbox
        if not await self.size(name):
            return None
        queue = self._queue(name)
        reader = await self._reader(name, lambda: 0, lambda: None, ack_timeout)
        try:
            while not len(reader) and (taken := await queue.take(reader.subscription, 1)):
                await reader.keep(taken)  # it may become a delayed message instead
        except BaseException:
            await reader.close()
            raise
        return reader

    async def _reader(
        self,
        name: str,
        capacity: Callable[[], int],
        wake: Callable[[], None],
        ack_timeout: Seconds | None,
    ) -> QueueConsumer:
        from aegis_cluster.integrations.celery.reader import QueueConsumer  # a sender needs none

        queue = self._queue(name)
        await queue.create()
        subscription = queue.subscription(ack_timeout)
        await self._opened.check(subscription, self._engine.deadline(None))
        reader = QueueConsumer(queue, subscription, capacity, wake)
        await reader.open()
        await self._opened.add(subscription, self._engine.deadline(None))
        return reader

    async def _mailbox(self, name: str) -> Mailbox | None:
        """Return the mailbox of this name, if any. A mailbox that is used without a binding gets
        the replies that are sent to its name."""
        mailbox = self.mailboxes.get(name)
        if mailbox is not None and not any(other.exchange for other in mailbox.bindings):
            await self.mailboxes.bind(Binding("", "direct", name, name))
        return mailbox
