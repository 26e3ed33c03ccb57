"""Makes Python switch threads sooner while a blocking call passes from thread to thread.

A thread that computes keeps the interpreter for 5 ms each time another one asks for it. A call
passes through the event loop's thread, and in embedded mode through the node's, so it would wait
that long up to eight times. An interval that the program has set itself is left alone.
"""

from __future__ import annotations

import sys
from typing import Final

from aegis_cluster.host import system

_DEFAULT_US: Final = 5_000
_SHORT_US: Final = 244
"""No round number, so that it is not taken for the program's own choice."""


def shorten() -> None:
    _replace(_DEFAULT_US, _SHORT_US)


def restore() -> None:
    """Calls that are still under way in other threads continue at the usual pace."""
    _replace(_SHORT_US, _DEFAULT_US)


def _replace(expected_us: int, new_us: int) -> None:
    if round(sys.getswitchinterval() * 1e6) == expected_us:
        sys.setswitchinterval(new_us / 1e6)


system.after_fork(restore)
