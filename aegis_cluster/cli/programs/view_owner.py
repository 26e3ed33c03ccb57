"""Keeps the materialized views of one SQL file from replacing those of a file of the same name.

The file's name is the default id of the stream application, so a hash of its path is stored. The
existing views are found among the application's stored operators (steps), by their signature
(shape).
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError, ConfigError, TopicNotFound
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.reading import last_values
from aegis_cluster.stream.deployments.application import Application

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster import StreamingEngine

_KEY: Final = "file"
"""The key of that hash in `shown_topic`, the topic with the views' progress."""


class FileOwner:
    """The file from which an application's views were last started."""

    def __init__(self, engine: StreamingEngine, application_id: str, file: Path | None) -> None:
        self._app = Application(engine, application_id)
        self._digest = blake2b(bytes(file.resolve()) if file else b"", digest_size=8).digest()

    async def check(self, views: Collection[str]) -> None:
        """Raise `ConfigError` if these views are of another file, with none of the old names."""
        app = self._app
        steps = (await app.deployment()).steps
        stored = sorted(step.name for step in steps if step.is_view)
        if not stored or {name.lower() for name in stored} & {name.lower() for name in views}:
            return
        with suppress(TopicNotFound):
            partition = TopicPartition(app.names.shown_topic, 0)
            if self._digest in (await last_values(app.engine, partition, [_KEY.encode()])).values():
                return
        raise ConfigError(
            f"The application {app.id} has other views ({', '.join(stored)}), probably from another"
            f" file of that name. Give these their own application with --name NAME, or replace"
            f" those with --name {app.id}."
        )

    async def note(self) -> None:
        with suppress(AegisError):  # without it, a start only refuses more
            await self._app.engine.publish(self._app.names.shown_topic, self._digest, key=_KEY)
