"""Warns when a process runs two versions of one processor, worker or projection.

That happens when a notebook's cell is edited and run again: the earlier version goes on, and takes
a share of the work, or all of it.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session

_RUNNING: Final[dict[object, tuple[object, list[object]]]] = {}
"""The identity and the version of each run. Each cell may have connected its own engine."""

log = logging.getLogger(__name__)


@contextmanager
def running_code(session: Session, label: str, definition: Iterable[object]) -> Iterator[None]:
    """Note what runs under a label during the block, and warn if something else already does.

    definition: the application's functions and objects, and texts that describe the rest.
    """
    identity = os.getpid(), session.cluster.metadata.cluster_id, label
    version = [part for given in definition for part in _code_of(given)]
    if any(known == identity and other != version for known, other in list(_RUNNING.values())):
        log.warning(
            "%s already runs in this process with other code, which keeps some or all of the"
            " work. Stop the earlier one, or close its engine; in a notebook, restart the kernel.",
            label,
        )
    run = object()
    _RUNNING[run] = identity, version
    try:
        yield
    finally:
        del _RUNNING[run]


def _code_of(given: object) -> Iterator[object]:
    """Yield values that are equal for the same definition. State is left out."""
    if isinstance(given, str | int | float):
        yield given
    elif isinstance(given, tuple):
        for item in given:
            yield from _code_of(item)
    elif isinstance(given, partial):
        yield from _code_of(given.func)
    elif isinstance(given, MethodType):
        yield from _code_of(given.__func__)
    elif isinstance(given, FunctionType):
        yield given.__code__
        yield from _code_of(getattr(given, "__wrapped__", ()))
    else:
        yield getattr(given, "__qualname__", type(given).__qualname__)
        methods = vars(type(given)).values()
        yield from (method.__code__ for method in methods if isinstance(method, FunctionType))
