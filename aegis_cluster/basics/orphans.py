"""Ends a child process as soon as its parent has ended for any reason.

The idea: the kernel sends SIGKILL when the parent dies (PR_SET_PDEATHSIG). So even a supervisor
that was killed with -9 leaves no orphans that keep ports and files, because no code of ours has to
run.

The rule it protects: at most one process writes a shard's files.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from typing import Final

from aegis_cluster.basics import system

_POLL_SECONDS: Final = 0.2


def die_with_parent(parent: int) -> None:
    """Let this process die with its parent process, and ignore SIGINT and SIGHUP.

    The kernel watches the *thread* that started this process. So a supervisor starts shards only
    from its main thread, and each gateway from a thread that lives as long as the gateway. Ctrl-C
    and the end of a terminal send their signal to the whole process group. Only the parent reacts
    to it, and stops its children in order.
    """
    for number in system.signals("SIGINT", "SIGHUP"):
        signal.signal(number, signal.SIG_IGN)
    if not system.kill_me_with_parent():
        threading.Thread(target=_watch, args=(parent,), daemon=True, name="orphans").start()
    # The parent may have died before this was set up.
    if os.getppid() != parent:
        os._exit(1)


def _watch(parent: int) -> None:
    """Exit when the parent changes, which happens to orphans. For systems without PDEATHSIG."""
    while os.getppid() == parent:
        time.sleep(_POLL_SECONDS)
    os._exit(1)
