"""The states and results of Celery's tasks, as values of one topic."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.integrations.topics import ensure_topic
from aegis_cluster.limits import TASKS_AT_ONCE_MAX
from aegis_cluster.wire.task_header import NAME_CHARS_MAX

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.integrations.celery.large_values import LargeValues


def name_of(key: str) -> str:
    """Celery's IDs may be any text."""
    if len(key) <= NAME_CHARS_MAX and key.isprintable():
        return key
    return hashlib.sha256(key.encode(errors="backslashreplace")).hexdigest()


class Results:
    """Belongs to the event loop of the engine. A `ttl_s` of None stands for ever."""

    def __init__(self, engine: StreamingEngine, prefix: str, name: str = "_results") -> None:
        from aegis_cluster.integrations.celery.large_values import LargeValues

        self._engine = engine
        self.topic = f"{prefix}.{name}"
        self._values = LargeValues(engine.session, self.topic)

    async def values(self) -> LargeValues:
        """Return the stored values. Their topic has no messages, and is created at its first
        use."""
        await ensure_topic(self._engine, self.topic, partitions=1)
        return self._values

    async def set(
        self,
        key: str,
        value: bytes,
        ttl_s: int | None,
        *,
        is_final: bool = True,
        is_sealed: bool = False,
        keeps_final: bool = False,
    ) -> None:
        values = await self.values()
        await values.store(
            name_of(key),
            value,
            ttl=ttl_s,
            is_final=is_final,
            is_sealed=is_sealed,
            keeps_final=keeps_final,
        )

    async def forget(self, key: str) -> None:
        await (await self.values()).delete(name_of(key))

    async def get_many(self, keys: Collection[str]) -> list[bytes | None]:
        return await map_concurrently(
            (await self.values()).load, map(name_of, keys), TASKS_AT_ONCE_MAX
        )

    async def watch(
        self, keys: Collection[str], on_value: Callable[[str, bytes], None], *, each_change: bool
    ) -> None:
        """Report the final value of each key, or until cancelled each new one."""
        values = await retry_transient(self.values)

        async def watch_one(key: str) -> None:
            name = name_of(key)
            value = None
            while each_change:
                on_value(
                    key,
                    value := await retry_transient(partial(values.wait_for_change, name, value)),
                )
            on_value(key, await retry_transient(partial(values.wait, name)))

        await map_concurrently(watch_one, keys, len(keys))
