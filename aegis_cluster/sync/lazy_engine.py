"""An engine that a module can make at import, because it connects at its first use."""

from __future__ import annotations

import threading
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import WeakSet

from aegis_cluster import engine
from aegis_cluster.basics.concurrency.failure import raise_unreported
from aegis_cluster.client.portal import (
    NO_PORTAL,
    RENEWAL_LOCK,
    Portal,
)
from aegis_cluster.client.session import close_timeout_s
from aegis_cluster.sync.engine import StreamingEngine

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.location import Location

_BY_ENVIRONMENT: Final[WeakSet[LazyEngine]] = WeakSet()


def disconnect_all() -> None:
    """Let the engines without an address of their own read `AEGIS_BOOTSTRAP` again."""
    for lazy in list(_BY_ENVIRONMENT):
        lazy.close()


class LazyEngine(StreamingEngine):
    """A blocking engine for a whole process, which connects at its first use: `engine =
    LazyEngine()`. The arguments are those of `connect`; they and the default place are read then.
    After `close`, the next call connects again. After a failure of its directory, each call tries
    to open that again, but never begins an empty one.
    """

    _opens_on_use = False  # `_portal` does that, also after a `close`

    def __init__(self, bootstrap: Location | None = None, **options: Any) -> None:
        self._current_portal = NO_PORTAL
        self._make = partial(engine.StreamingEngine.connect, bootstrap, **options)
        if bootstrap is None:
            _BY_ENVIRONMENT.add(self)

    def __repr__(self) -> str:
        return (
            "<LazyEngine, not connected>"
            if self._current_portal is NO_PORTAL
            else super().__repr__()
        )

    @cached_property
    def _inner(self) -> engine.StreamingEngine:  # type: ignore[override]
        return self._make()

    @property
    def _portal(self) -> Portal:
        if not self._is_usable():
            with RENEWAL_LOCK:
                if not self._is_usable():
                    self._open()
        return self._current_portal

    def _is_usable(self) -> bool:
        portal = self._current_portal
        if portal is NO_PORTAL or portal.is_inherited:
            return False
        if portal.is_closed:  # the process ends, and only an `atexit` function may open it again
            return threading.current_thread() is not threading.main_thread()
        return not self._inner._needs_successor()  # noqa: SLF001

    def _open(self) -> None:
        is_renewed = self._current_portal is not NO_PORTAL
        if is_renewed:
            successor = self._inner._unopened()  # noqa: SLF001
            super().close(timeout=0)
            self._inner = successor
        inner = self._inner
        waits = inner.is_embedded and not is_renewed
        self._opened_by(inner.start if waits else inner._connect_again)  # noqa: SLF001
        self._current_portal.repairs(lambda: inner.session.has_failed, inner._rejoin)  # noqa: SLF001
        self._current_portal.close_last()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *raised: Any) -> None:
        unseen = [] if self._current_portal is NO_PORTAL else list(self._inner.session.failures)
        self.close(timeout=close_timeout_s(raised[0]))
        raise_unreported(raised[0], *unseen)

    def close(self, *, timeout: Timeout = None) -> None:
        """Close the connections or the directory, until the next call."""
        with RENEWAL_LOCK:
            if self._current_portal is not NO_PORTAL:
                super().close(timeout=timeout)
            vars(self).pop("_inner", None)
