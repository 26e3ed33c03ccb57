"""Values that a program stores and awaits under its own IDs, such as the results of Celery's tasks.

They are rows in the table in which a coordinator keeps the states of a topic's tasks, so they are
batched, kept and watched as results are.
"""

from __future__ import annotations

import asyncio
import hashlib
from typing import TYPE_CHECKING, Literal

from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import invalid_option, text
from aegis_cluster.basics.quantities import seconds_text
from aegis_cluster.client.tasks.calls import (
    TaskClient,
    task_client_for_reading,
    task_client_for_writing,
)
from aegis_cluster.errors import MessageTooLarge, ResultTimeout, TopicNotFound
from aegis_cluster.limits import TASK_KEPT_MS_MAX, TASK_VALUE_BYTES_MAX
from aegis_cluster.wire.messages.tasks import TaskView, ValueChange, key_of_value
from aegis_cluster.wire.task_header import NAME_CHARS_MAX
from aegis_cluster.wire.task_records import Value, ValueKind, ValueRecords

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.session import Session


class Values:
    """The values of one topic, whose ACLs apply to them. Each ttl may be None, for ten years."""

    def __init__(self, session: Session, topic: str) -> None:
        self._session = session
        self._topic = arguments.name(topic)

    async def store(
        self,
        id: str,
        data: bytes,
        *,
        ttl: Seconds | None,
        is_final: bool = True,
        is_sealed: bool = False,
        keeps_final: bool = False,
    ) -> None:
        """Replace a value durably. Raises `MessageTooLarge`.

        is_final: `wait` returns the value. Any other value is *open*.
        is_sealed: it is final, and no later `store` changes it until it is deleted or expires.
        keeps_final: store nothing if the present value is final.
        """
        if len(data) > TASK_VALUE_BYTES_MAX:
            why = f"A value of {len(data):,} bytes is over the limit of {TASK_VALUE_BYTES_MAX:,}."
            raise MessageTooLarge(why, have=len(data), at_most=TASK_VALUE_BYTES_MAX)
        kind = "sealed" if is_sealed else "final" if is_final else "open"
        await self._change(kind, id, ttl, data, keeps_final=keeps_final)

    async def load(self, id: str) -> bytes | None:
        value = _value_in(await self._view(id))
        return None if value is None else value.data

    async def wait(
        self, id: str, timeout: Timeout = None, *, unlike: bytes | Literal[False] | None = False
    ) -> bytes:
        """Wait for a final value, and return it. Raises `ResultTimeout`.

        timeout: None: wait without limit.
        unlike: wait for any value that is not this one instead. Quick changes may be skipped.
        """
        key = _key(id)
        seen = 0
        try:
            async with asyncio.timeout(None if timeout is None else arguments.seconds(timeout)):
                while True:
                    calls = await self._calls()
                    view = await calls.watcher.wait(key, seen)
                    if any(row.data is None for row in view.rows):
                        view = await self._view(id)
                    if (newest := ValueRecords.decode(view.rows).value) is not None:
                        seen = max(seen, newest.version)
                    if (value := _value_in(view)) is None:
                        continue
                    if (
                        value.kind is not ValueKind.OPEN
                        if unlike is False
                        else value.data != unlike
                    ):
                        return value.data or b""
        except TimeoutError:
            raise ResultTimeout(
                f"There is no value for {id} within {seconds_text(timeout)}."
            ) from None

    async def delete(self, id: str) -> None:
        """Remove the value and the count of an ID."""
        await self._change("delete", id, 0)

    async def count(self, id: str, member: str, *, ttl: Seconds | None) -> int:
        """Add the string `member` to the set of an ID, and return its number: 1 for the first one.
        A string that was added before gets the same number again."""
        both = repr((id, member)).encode()
        return await self._change(
            "count", id, ttl, member=hashlib.blake2b(both, digest_size=16).hexdigest()
        )

    async def counted(self, id: str) -> int:
        """Return the number of distinct strings that `count` has added for an ID."""
        counter = ValueRecords.decode((await self._view(id)).rows).counter
        return 0 if counter is None else counter.count

    async def _calls(self) -> TaskClient:
        deadline = self._session.deadline(None)
        calls = await task_client_for_reading(self._session, self._topic, deadline)
        return calls or await task_client_for_writing(
            self._session, self._topic, deadline
        )  # raises an error with the reason

    async def _view(self, id: str) -> TaskView:
        return await (await self._calls()).view(_key(id), self._session.deadline(None))

    async def _change(
        self,
        kind: str,
        id: str,
        ttl: Seconds | None,
        data: bytes = b"",
        member: str = "",
        keeps_final: bool = False,
    ) -> int:
        keep_ms = TASK_KEPT_MS_MAX if ttl is None else round(arguments.seconds(ttl, "ttl") * 1000)
        change = ValueChange(kind, _key(id), max(0, keep_ms), member, keeps_final)
        session = self._session
        deadline = self._session.deadline(None)
        try:
            return await (await task_client_for_writing(session, self._topic, deadline)).change(
                change, data, deadline
            )
        except TopicNotFound:  # it may have been created again
            return await (await task_client_for_writing(session, self._topic, deadline)).change(
                change, data, deadline
            )


def _key(id: str) -> str:
    kind = text(NAME_CHARS_MAX)
    try:
        return key_of_value(kind.parse(id))
    except ValueError as error:
        raise invalid_option("id", id, kind.allowed) from error


def _value_in(view: TaskView) -> Value | None:
    value = ValueRecords.decode(view.rows).value
    return None if value is None or value.kind is ValueKind.DELETED else value
