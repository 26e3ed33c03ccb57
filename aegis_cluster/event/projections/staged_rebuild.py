"""Completes a rebuild in PostgreSQL, where a projection's new tables are filled beside the old."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.retries import RESTART_BACKOFF
from aegis_cluster.errors import (
    SourceUnavailable,
)
from aegis_cluster.event.postgres_target import PostgresTarget

if TYPE_CHECKING:
    from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
    from aegis_cluster.event.projections.target_calls import TargetCalls
    from aegis_cluster.event.projections.writer import (
        ProjectionWriter,
    )
    from aegis_cluster.event.target import Target


REBUILD_PASSES: Final = 5
"""The most times that a rebuild catches up before other runners have to wait for its end."""


class StagedRebuild:
    """Replaces the tables of one projection by the staged ones."""

    def __init__(
        self,
        target: PostgresTarget,
        writer: ProjectionWriter,
        calls: TargetCalls,
        warning: RepeatedWarning,
    ) -> None:
        self._target = target
        self._writer = writer
        self._calls = calls
        self._warning = warning

    @classmethod
    def of(
        cls, target: Target, writer: ProjectionWriter, calls: TargetCalls, warning: RepeatedWarning
    ) -> StagedRebuild | None:
        """Return None for a target that never stages tables."""
        return cls(target, writer, calls, warning) if isinstance(target, PostgresTarget) else None

    @property
    def is_active(self) -> bool:
        return self._target.is_rebuilding

    async def rehearse(self) -> None:
        """Try the switch and undo it, so that a rebuild that cannot succeed fails early."""
        projection = self._writer.projection
        await self._calls.retrying(
            self._target.rehearse, projection.name, projection.revision, self._writer.drop
        )

    async def switch(self, catch_up: Callable[[], Awaitable[None]], few_events: int) -> None:
        """Complete the staged tables of a rebuild, and try to put them in place of the old ones.

        few_events: other runners are stopped once `catch_up` has found fewer events than this.
        """
        name = self._writer.projection.name
        for _ in range(REBUILD_PASSES):
            before = self._writer.applied
            await catch_up()
            if self._writer.applied - before < few_events:
                break
        try:
            await self._calls.retrying(self._target.hold, name, True)
            await catch_up()
            if why := await self._calls.retrying(self._try_switch):
                text = f"Projection {name!r} cannot drop its old tables yet. {why}"
                self._warning.warn("switch", text)
        finally:
            with suppress(SourceUnavailable):  # the lock ends with its connection
                await self._calls.once(partial(self._target.hold, name, False))
        if self._target.is_rebuilding:
            await asyncio.sleep(RESTART_BACKOFF.pause_s(0))

    def _try_switch(self) -> str:
        """Return why the switch has to wait, if it has to."""
        name = self._writer.projection.name
        revision = self._writer.projection.revision
        try:
            self._target.switch(name, revision, self._writer.drop, str(self._writer.checkpoint))
        except SourceUnavailable as error:
            return str(error)
        return ""
