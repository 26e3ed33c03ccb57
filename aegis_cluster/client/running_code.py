"""Refuses a second version of a processor, worker or projection in an interactive interpreter.

When a notebook's cell is edited and run again, the earlier version goes on, and would take a share
of the work, or all of it. A program that starts two versions does so on purpose.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import Misuse

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session

_RUNNING: Final[dict[object, tuple[object, tuple[object, ...]]]] = {}
"""The identity and the definition of each run. Each cell may have connected its own engine."""


@contextmanager
def running_code(session: Session, label: str, definition: Iterable[object]) -> Iterator[None]:
    """Note what runs under a label during the block. Raises `Misuse` if other code already does.

    definition: the application's functions and objects, and texts that describe the rest.
    """
    identity = os.getpid(), session.cluster.metadata.cluster_id, label
    parts = tuple(definition)
    others = [other for known, other in list(_RUNNING.values()) if known == identity]
    if others and hasattr(sys, "ps1") and _version(others[-1]) != _version(parts):
        raise Misuse(
            f"{label} already runs here with other code, which would keep some or all of the"
            " work. Stop the earlier one, or close its engine; in a notebook, restart the kernel."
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
