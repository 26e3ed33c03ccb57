"""Tasks that have their ID before they are enqueued, because a transaction has to commit first."""

from __future__ import annotations

import asyncio
import uuid
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any, Final, Self

import msgspec

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.options import parse_options
from aegis_cluster.basics.quantities import seconds_text
from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.client.fixed_arguments import copies_args
from aegis_cluster.client.fixed_messages import frozen_payload
from aegis_cluster.client.message import now_ms, to_row
from aegis_cluster.client.publish.delayed import TIMESTAMP_AT_DELIVERY, DeliveryTime
from aegis_cluster.client.tasks.enqueueing import TaskNaming, send_named
from aegis_cluster.client.tasks.ids import id_named
from aegis_cluster.client.tasks.options import TaskConfig
from aegis_cluster.client.tasks.task import Task
from aegis_cluster.errors import AegisError, MessageTooLarge, ResultTimeout, UnsupportedPayload
from aegis_cluster.limits import MESSAGE_DELAY_MS_MAX, TASK_VALUE_BYTES_MAX
from aegis_cluster.wire.messages.delayed import Time  # noqa: TC001 - msgspec reads it
from aegis_cluster.wire.payload import TASK_HEADER
from aegis_cluster.wire.task_header import TaskHeader, header_in
from aegis_cluster.wire.topic_rules import check_topic_name

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.status import TaskStatus
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.types import Key

Delay = Annotated[int, msgspec.Meta(ge=0, le=MESSAGE_DELAY_MS_MAX)]

ARRIVAL: Final = Backoff(0.02, 0.5)
"""The pauses between two polls for a task that the cluster does not know yet."""
JSON_FIELD: Final = "aegis-task-1"
"""The only field of a task's JSON. Its number is the version of the format."""


class PlannedTask(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A checked and encoded call of `enqueue`. Outbox tables store it as JSON.

    planned_ms: the time of the call, from which its delay and expiry count.
    headers: the last one is the task's header.
    expires_after_ms: the expiry, if that was given as a duration.
    """

    topic: str
    name: str
    planned_ms: Time
    headers: list[tuple[str, bytes | None]]
    key: bytes | None = None
    value: bytes | None = None
    timestamp_ms: Time | None = None
    unique: str | None = None
    delay_ms: Delay = 0
    at_ms: Time | None = None
    expires_after_ms: Delay | None = None

    @classmethod
    def of(
        cls,
        topic: str,
        message: Any,
        *,
        key: Key = None,
        headers: Mapping[str, str | bytes] | None = None,
        unique: str | None = None,
        id: str | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
        **options: Any,
    ) -> Self:
        """Plan a task. Raises the errors of `engine.enqueue` that need no cluster."""
        name = uuid.uuid4().hex if id is None else id
        naming = TaskNaming.of(name, unique, delay, at)
        assert naming is not None
        config = parse_options(TaskConfig, None, options)
        header = config.header(0)
        is_duration = header.terms.expires_ms != config.header(1).terms.expires_ms
        timestamp_ms, encoded_key, value, encoded = to_row(
            message, TIMESTAMP_AT_DELIVERY, key, headers
        )
        check_topic_name(arguments.name(topic))
        if len(value or b"") > TASK_VALUE_BYTES_MAX:
            raise MessageTooLarge(
                f"A task in a transaction may have {TASK_VALUE_BYTES_MAX:,} bytes, and this one has"
                f" {len(value or b''):,}."
            )
        return cls(
            topic=topic,
            name=name,
            planned_ms=now_ms(),
            headers=[*encoded, (TASK_HEADER, header.encode())],
            key=encoded_key,
            value=value,
            timestamp_ms=None if timestamp_ms == TIMESTAMP_AT_DELIVERY else timestamp_ms,
            unique=unique,
            delay_ms=naming.when.delay_ms,
            at_ms=naming.when.at_ms,
            expires_after_ms=header.terms.expires_ms if is_duration else None,
        )

    @classmethod
    def from_json(cls, payload: object) -> Self | None:
        """Read the value of a column, which its database may have decoded. Returns None if it is
        no task. Raises `UnsupportedPayload` for a damaged one."""
        with suppress(ValueError, RecursionError):
            # An ORM's column for JSON encodes the text once more.
            while isinstance(payload, str) and JSON_FIELD in payload[:32]:
                payload = msgspec.json.decode(payload)
        if not (isinstance(payload, dict) and payload.keys() == {JSON_FIELD}):
            return None
        try:
            task = msgspec.convert(payload[JSON_FIELD], cls)
            TaskNaming.of(task.name, task.unique, None, None)
        except (ValueError, AegisError) as error:
            raise UnsupportedPayload(f"The task is damaged: {error}") from error
        if header_in(task.headers[-1:]) is None:
            raise UnsupportedPayload("The task is damaged: it lacks its options.")
        return task

    def to_json(self) -> str:
        return msgspec.json.encode({JSON_FIELD: self}).decode()

    @property
    def id(self) -> str:
        return id_named(self.topic, self.name)

    def prepare(self, session: Session) -> tuple[Row, TaskHeader, TaskNaming]:
        """Return the message with its header, that header, and its name and delay, as of now."""
        header = header_in(self.headers) or TaskHeader()
        terms = msgspec.structs.replace(header.terms, name=self.name)
        if self.expires_after_ms is not None:
            expires_ms = session.virtual_time_ms(self.planned_ms) + self.expires_after_ms
            terms = msgspec.structs.replace(terms, expires_ms=expires_ms)
        header = header._replace(terms=terms)
        headers = [*self.headers[:-1], (TASK_HEADER, header.encode())]
        timestamp_ms = TIMESTAMP_AT_DELIVERY if self.timestamp_ms is None else self.timestamp_ms
        when = DeliveryTime(max(0, self.delay_ms - max(0, now_ms() - self.planned_ms)), self.at_ms)
        naming = TaskNaming(when, self.name, self.unique, keeps_alias=True)
        return (timestamp_ms, self.key, self.value, headers), header, naming

    async def enqueue(self, session: Session, deadline: float) -> Task:
        """Store the task, unless its ID is known. Raises the errors of `engine.enqueue`."""
        (timestamp_ms, key, value, headers), header, naming = self.prepare(session)
        row = timestamp_ms, key, value, headers[:-1]
        return await send_named(session, self.topic, row, header, naming, deadline)


class ExpectedTask(Task):
    """The handle of a task whose transaction may not have committed yet.

    is_aborted: returns whether the task will never be stored; it may raise why waiting is useless.
    """

    __slots__ = ("_is_aborted",)

    def __init__(
        self, session: Session, id: str, is_aborted: Callable[[], bool] = lambda: False
    ) -> None:
        super().__init__(session, id)
        self._is_aborted = is_aborted

    async def result(self, timeout: Timeout = None) -> Any:
        return await super().result(await self._wait_until_stored(timeout))

    async def wait(self, timeout: Timeout = None) -> TaskStatus:
        return await super().wait(await self._wait_until_stored(timeout))

    async def cancel(self, *, force: bool = False, timeout: Timeout = None) -> bool:
        return await super().cancel(force=force, timeout=await self._wait_for_a_while(timeout))

    @copies_args(value=frozen_payload)
    async def signal(
        self, name: str, value: object = None, *, id: str | None = None, timeout: Timeout = None
    ) -> bool:
        timeout = await self._wait_for_a_while(timeout)
        return await super().signal(name, value, id=id, timeout=timeout)

    async def _wait_for_a_while(self, timeout: Timeout) -> float | None:
        try:
            return await self._wait_until_stored(
                self._session.request_timeout if timeout is None else timeout
            )
        except ResultTimeout:
            return None  # the next call says that there is no such task

    async def _wait_until_stored(self, timeout: Timeout) -> float | None:
        """Return what is left of the timeout. Raises `ResultTimeout`."""
        deadline = None if timeout is None else self._session.deadline(timeout)
        pauses = RetryDelays(ARRIVAL)
        try:
            async with asyncio.timeout_at(deadline):
                while (
                    await retry_transient(self.status)
                ).state == "unknown" and not self._is_aborted():
                    await pauses.wait()
        except TimeoutError:
            if (await self.status()).state == "unknown":
                raise ResultTimeout(
                    f"The task {self.id} has not been stored within {seconds_text(timeout)}."
                    " Its transaction is"
                    " open or rolled back, or no router reads its outbox."
                ) from None
        return None if deadline is None else max(0.001, deadline - self._session.cluster.now())
