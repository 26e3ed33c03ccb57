"""The engines of this process, with what the transport and the backend keep on each."""

from __future__ import annotations

from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.host import greenlets
from aegis_cluster.sync.engine import portal_and_engine
from aegis_cluster.sync.lazy_engine import LazyEngine

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.client.portal import Portal
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.integrations.celery.address import Address


_engine_for: Final = cache(LazyEngine)
_making: Final = greenlets.ProcessLock()


def open_engine[T](address: Address, kind: Callable[[StreamingEngine, str], T]) -> tuple[Portal, T]:
    """Return this process's engine, and its only `kind(engine, prefix)`."""
    portal, engine = portal_and_engine(
        _engine_for(address.bootstrap, request_timeout=address.request_timeout)
    )
    with _making:
        part: T = _part_of(kind, engine, address.prefix)
    return portal, part


@lru_cache(maxsize=256)
def _part_of(kind: Any, engine: StreamingEngine, prefix: str) -> Any:
    return kind(engine, prefix)
