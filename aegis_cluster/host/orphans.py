"""Ends a child process with its parent.

As a program, it takes the arguments PARENT_PID MODULE …, and runs the module as such a child.

The kernel sends SIGKILL when the parent dies (PR_SET_PDEATHSIG). No code of ours has to run, so
this also holds for a frozen child after `kill -9`: at most one process writes each data file.
"""

from __future__ import annotations

import os
import runpy
import signal
import sys
import threading
import time
from typing import Final

from aegis_cluster.host import system

_POLL_SECONDS: Final = 0.2


def die_with_parent(parent: int) -> None:
    """Let this process die with its parent process, and ignore SIGINT and SIGHUP.

    The kernel watches the *thread* that started this process. So a supervisor starts its broker
    processes only from its main thread, and each Kafka or HTTP gateway from a thread that lives as
    long as the gateway. Ctrl-C and the end of a terminal send their signal to the whole process
    group. Only the parent reacts to it, and stops its children in order.
    """
    for number in system.signals("SIGINT", "SIGHUP"):
        signal.signal(number, lambda *_: None)  # its own children would inherit `SIG_IGN`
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


if __name__ == "__main__":
    die_with_parent(int(sys.argv.pop(1)))
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
