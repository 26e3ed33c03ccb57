"""A clock that nobody can set, and that continues while the machine is suspended.

`time.monotonic` stops during that time (clock_gettime(2)). That is wrong for durations that other
machines measure, too, such as that of a lease.
"""

from __future__ import annotations

from aegis_cluster.host.system import steady_ns as steady_ns


def steady_s() -> float:
    """The time of `steady_ns` in seconds."""
    return steady_ns() / 1e9
