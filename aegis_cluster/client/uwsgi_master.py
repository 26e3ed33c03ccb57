"""Keeps the threads of blocking engines out of uWSGI's master process.

uWSGI imports the application and then forks without notifying Python. If another thread waits for
the GIL at that moment, the worker hangs. So engines are closed when the import returns to uWSGI,
and reopen at their next use, as they do after any fork.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.host.node_thread import NodeThread

if TYPE_CHECKING:
    from types import FrameType

_OUR_THREADS: Final = ("aegis-", "asyncio_")
_pending: list[Callable[[], bool]] = []

log = logging.getLogger(__name__)


def suspend_before_fork(suspend: Callable[[], bool]) -> None:
    """In uWSGI's master, call a function when Python next returns to uWSGI.

    suspend: ends an engine's threads, and returns False if the engine has to go on.
    """
    if not _will_fork() or threading.current_thread() is not threading.main_thread():
        return
    if sys.getprofile() not in (None, _watch_returns):
        _warn()
        return
    _pending.append(suspend)
    sys.setprofile(_watch_returns)


def _will_fork() -> bool:
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "masterpid") or uwsgi.worker_id():
        return False
    master = uwsgi.masterpid()
    return bool(master == os.getpid() if master else uwsgi.numproc > 1)


def _watch_returns(frame: FrameType, event: str, _argument: object) -> None:
    """uWSGI has no hook before a fork. The end of the outermost call is the last chance."""
    if event == "return" and frame.f_back is None:
        sys.setprofile(None)
        pending = list(_pending)
        _pending.clear()
        suspended = [False] if _has_application_threads() else [suspend() for suspend in pending]
        if not all(suspended):
            _warn()


def _has_application_threads() -> bool:
    """Whether other threads run, which may be in the middle of a call to an engine."""
    return any(
        not (isinstance(thread, NodeThread) or thread.name.startswith(_OUR_THREADS))
        for thread in threading.enumerate()
        if thread is not threading.main_thread()
    )


def _warn() -> None:
    log.warning(
        "Threads keep running in uWSGI's master process, so a forked worker may hang. Pass"
        " --lazy-apps, or start engines and background work in uWSGI's postfork hook."
    )
