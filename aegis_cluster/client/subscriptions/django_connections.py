"""The job hook that treats Django's database connections as Django does around a request.

A connection belongs to a thread, and threads outlive jobs. Without this, a connection that a
restart of the database has broken would fail every later job. Only processes that have imported
Django import this module.
"""

from __future__ import annotations

import threading
import weakref
from contextlib import nullcontext, suppress
from typing import Any, ClassVar, Final

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import Error, connections
from django.db.backends.signals import connection_created

_THREAD: Final = threading.local()
_ELSEWHERE: Final[weakref.WeakKeyDictionary[Any, None]] = weakref.WeakKeyDictionary()
"""The connections of other threads than those of plain handlers, such as `asyncio.to_thread`'s."""


def around_job(_message: object) -> _Connections | nullcontext[None]:
    return _Connections() if apps.ready else nullcontext()


class _Connections:
    _async_jobs: ClassVar[set[_Connections]] = set()

    def __enter__(self) -> None:
        _THREAD.runs_jobs = True
        _close_old()
        _request_health_checks()

    def __exit__(self, *_: object) -> None:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block:  # the time limit has interrupted the end of the block
                del connections[connection.alias]
                with suppress(Error):
                    connection.close()
        _close_old()

    async def __aenter__(self) -> None:
        await self._close_shared()
        _request_health_checks()
        self._async_jobs.add(self)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._async_jobs.discard(self)
        if kind is not GeneratorExit:
            await self._close_shared()

    async def _close_shared(self) -> None:
        """The async ORM has one thread for all jobs, so another job may have a cursor open."""
        if not self._async_jobs:
            await sync_to_async(_close_old)()


def _close_old() -> None:
    for connection in connections.all(initialized_only=True):
        _note(connection)
        if not connection.in_atomic_block:  # that of Django's `TestCase`
            connection.queries_log.clear()
            connection.close_if_unusable_or_obsolete()
            _check_before_use(connection)


def _request_health_checks() -> None:
    """Only its own thread may close a connection, so have that check it before the next query."""
    for reference in _ELSEWHERE.keyrefs():
        connection = reference()
        if connection is not None and connection.autocommit and not connection.in_atomic_block:
            _check_before_use(connection)


def _check_before_use(connection: Any) -> None:
    """Do as with `CONN_HEALTH_CHECKS`, or each attempt of a job could meet another thread's broken
    connection."""
    connection.health_check_enabled = True
    connection.health_check_done = False


def _note(connection: Any, **_: object) -> None:
    if not hasattr(_THREAD, "runs_jobs"):
        _ELSEWHERE[connection] = None


connection_created.connect(_note)
