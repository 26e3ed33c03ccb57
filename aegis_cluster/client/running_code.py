"""Warns when a process runs two versions of one processor, worker or projection.

That happens when a notebook's cell is edited and run again: the earlier version goes on, and takes
a share of the work, or all of it.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session

_RUNNING: Final[dict[object, tuple[object, tuple[object, ...]]]] = {}
"""The identity and the definition of each run. Each cell may have connected its own engine."""

log = logging.getLogger(__name__)


@contextmanager
def running_code(session: Session, label: str, definition: Iterable[object]) -> Iterator[None]:
    """Note what runs under a label during the block, and warn if something else already does.

    definition: the application's functions and objects, and texts that describe the rest.
    """
    identity = os.getpid(), session.cluster.metadata.cluster_id, label
    parts = tuple(definition)
    others = [other for known, other in list(_RUNNING.values()) if known == identity]
    if others and _version(others[-1]) != _version(parts):
        log.warning(
            "%s already runs in this process with other code, which keeps some or all of the"
            " work. Stop the earlier one, or close its engine; in a notebook, restart the kernel.",
            label,
        )
    run = object()
    _RUNNING[run] = identity, parts
    try:
        yield
    finally:
        del _RUNNING[run]


def _version(definition: tuple[object, ...]) -> str:
    from aegis_cluster.basics.fingerprints.walker import (  # few programs get here
        FingerprintScope,
        fingerprint,
    )

    return fingerprint(definition, FingerprintScope.OWN_CODE)
