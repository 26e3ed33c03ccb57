"""System calls for the machine's clocks and processors."""

from __future__ import annotations

import os
import sys
import time
from functools import cache
from typing import Final

from aegis_cluster.host.system import optional

_TIMEX_BYTES: Final = 512
"""The structure `timex` needs 208 bytes."""
_TIME_ERROR: Final = 5
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_LARGE_BLOCK_BYTES: Final = 16 * 1024 * 1024
_MONOTONIC: Final[int | None] = getattr(
    time, "CLOCK_UPTIME_RAW", getattr(time, "CLOCK_MONOTONIC", None)
)
"""The first one is what Python uses on macOS."""
_STEADY: Final[int | None] = getattr(
    time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC_RAW", None)
)


def steady_ns() -> int:
    """Nanoseconds of a clock that nobody can set, and that all processes of the machine share. It
    continues while the machine is suspended: on macOS the raw clock does, on Windows the monotonic
    one."""
    if _STEADY is None or not hasattr(time, "clock_gettime_ns"):
        return time.monotonic_ns()
    return time.clock_gettime_ns(_STEADY)


def monotonic_ns() -> int:
    """The clock of `time.monotonic_ns`, by a call that freezegun and its like leave alone. For
    our own threads in a program whose tests freeze the time."""
    if _MONOTONIC is None or not hasattr(time, "clock_gettime_ns"):
        return time.monotonic_ns()
    return time.clock_gettime_ns(_MONOTONIC)


def monotonic() -> float:
    """`monotonic_ns` in seconds."""
    return monotonic_ns() / 1e9


def boot_id() -> str:
    """An id that changes with each start of the machine; "" if the system has none."""
    return optional.kernel_text("/proc/sys/kernel/random/boot_id").strip() or optional.sysctl(
        "kern.bootsessionuuid"
    )


def is_clock_synchronised() -> bool:
    """Whether NTP is known to keep the time of day.

    adjtimex(2) returns TIME_ERROR until NTP has set the clock, and after anything else has set it.
    """
    ask = optional.c_function("adjtimex")
    if ask is None:
        return False
    import ctypes

    state: int = ask(ctypes.create_string_buffer(_TIMEX_BYTES))
    return 0 <= state < _TIME_ERROR


@cache
def expect_large_buffers() -> None:
    """Let glibc keep up to 32 MB of freed memory, unless the program has chosen other thresholds.

    It keeps twice the size of the largest block that was freed so far; see mallopt(3).
    """
    allocate, free = optional.c_function("malloc"), optional.c_function("free")
    if sys.platform == "linux" and allocate is not None and free is not None:
        from ctypes import c_size_t, c_void_p

        allocate.restype = c_void_p
        free(c_void_p(allocate(c_size_t(_LARGE_BLOCK_BYTES))))


def keep_freed_memory(mmap_threshold: int, trim_threshold: int) -> None:
    """Set two thresholds of glibc's allocator; see mallopt(3). Others stay as they are."""
    if sys.platform == "linux" and (set_option := optional.c_function("mallopt")) is not None:
        set_option(_M_MMAP_THRESHOLD, mmap_threshold)
        set_option(_M_TRIM_THRESHOLD, trim_threshold)


def processor_name() -> str:
    """The model of the machine's processor; "" if it is not known."""
    for line in optional.kernel_text("/proc/cpuinfo").splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return optional.sysctl("machdep.cpu.brand_string")


def usable_processors() -> int:
    """The processors on which this process may run."""
    if sys.platform == "linux":
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1
