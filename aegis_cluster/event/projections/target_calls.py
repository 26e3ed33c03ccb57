"""Calls a projection's database (*target*) from the event loop, and waits through its outages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from aegis_cluster.client.connection.retries import RESTART_BACKOFF
from aegis_cluster.databases.catalog import CannotPreserve
from aegis_cluster.databases.errors import (
    ErrorCategory,
    classify,
    error_line,
    is_driver_error,
    with_driver_class,
)
from aegis_cluster.errors import (
    ConfigError,
    Misuse,
    SourceUnavailable,
)
from aegis_cluster.event.target import BuiltinTarget, Target
from aegis_cluster.host.loop_thread import in_thread_to_end

if TYPE_CHECKING:
    from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
    from aegis_cluster.event.store import EventStore
    from aegis_cluster.wire.messages.reports import ConsumerIdentity


T = TypeVar("T")


def is_configuration_error(error: Exception) -> bool:
    return is_driver_error(error) and classify(error) is ErrorCategory.CONFIGURATION


class TargetCalls:
    """Runs the blocking calls of one runner to its target, one at a time.

    name, subject: the projection's name, and its identity in the monitoring.
    """

    def __init__(
        self,
        target: Target,
        name: str,
        store: EventStore,
        subject: ConsumerIdentity,
        warning: RepeatedWarning,
    ) -> None:
        self._is_builtin = isinstance(target, BuiltinTarget)
        self.is_remote = isinstance(target, BuiltinTarget) and target.is_remote
        self._name = name
        self._store = store
        self._subject = subject
        self._warning = warning
        self._in_use = asyncio.Lock()
        self.outage = ""
        """The reason why a call is waiting; empty if the target answers."""

    async def once(self, work: Callable[[], T]) -> T:
        """Do work without a retry; with a server in a thread, so that the engine goes on."""
        if not self.is_remote:
            return work()
        async with self._in_use:
            return await in_thread_to_end(work)

    async def retrying(self, work: Callable[..., T], *arguments: Any) -> T:
        """Do work that is safe to repeat, and wait through outages of a server."""
        while True:
            try:
                result = await self.once(partial(work, *arguments))
            except SourceUnavailable as error:
                if not self._is_builtin or not self._store.engine.session.is_open:
                    raise
                self.outage = f"Projection {self._name!r} waits. {error}"
                self._warning.warn("target", self.outage)
                self._store.engine.session.reporter.error(self._subject, error)
            except CannotPreserve as lost:
                raise Misuse(
                    f"Projection {self._name!r} is not rebuilt, and its tables are"
                    f" unchanged: {lost}. Remove that and add it again afterwards, or first alter"
                    " the tables to what `create` makes."
                ) from lost.__cause__
            except Exception as error:
                if not self._is_builtin or not is_configuration_error(error):
                    raise
                notes = " ".join(getattr(error, "__notes__", ()))
                where = notes or f"Projection {self._name!r} cannot use its database."
                raise with_driver_class(
                    error, ConfigError(f"{where} {error_line(error)}.")
                ) from error
            else:
                self.outage = ""
                return result
            await asyncio.sleep(RESTART_BACKOFF.pause_s(0))
