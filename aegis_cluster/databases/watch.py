"""Ends a connection to PostgreSQL that has died silently.

TCP's keepalives prove only that the next hop lives, which may be a pooler or a proxy. A timeout
alone would end statements that are just slow. So when a statement takes long, a second connection
asks the server whether it still works on it.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from time import monotonic
from typing import Any

QUIET_S = 20.0
"""The server is asked about a statement that has taken this long."""
ANSWER_S = 15.0
"""The time in which the server has to accept a connection and answer that question."""


class ConnectionWatchdog:
    """Watches the connections that `connect` opens, one at a time.

    since: when the running statement was sent; None while there is none.
    pid: the server's process for the open transaction; 0 while that is not known.
    """

    def __init__(self, connect: Callable[[], Any]) -> None:
        self.since: float | None = None
        self.pid = 0
        self._connect = connect
        self._timeout_factor = 1
        self._disconnected_pid = 0
        self._lock = threading.Lock()

    @contextmanager
    def over(self, connection: Any) -> Iterator[None]:
        """Watch a connection, which must stay open until the block has ended."""
        ended = threading.Event()
        arguments = connection, ended
        threading.Thread(target=self._run, args=arguments, name="aegis-watch", daemon=True).start()
        try:
            yield
        finally:
            with self._lock:
                ended.set()

    def began(self, pid: int, connection: Any) -> None:
        """Note a new transaction. A full pool lets no question through, so a statement that was
        taken for dead may turn out to be running. The next one then gets more time."""
        disconnected_pid = self._disconnected_pid
        self._disconnected_pid = 0
        self.pid = pid
        if disconnected_pid not in (0, pid) and _is_working(
            connection, disconnected_pid, within_s=0
        ):
            self._timeout_factor *= 2

    def _run(self, connection: Any, ended: threading.Event) -> None:
        while not ended.wait(QUIET_S / 10):
            since = self.since
            if since is None or monotonic() - since < QUIET_S * self._timeout_factor:
                continue
            with suppress(Exception):
                if self.pid and call_with_timeout(ANSWER_S, self._is_statement_running):
                    ended.wait(QUIET_S)
                    continue
            with self._lock, suppress(Exception):
                if self.since == since and not ended.is_set():
                    self._disconnected_pid = self.pid
                    _shut_down(connection.fileno())

    def _is_statement_running(self) -> bool:
        with closing(self._connect()) as connection:
            return _is_working(connection, self.pid, within_s=QUIET_S)


def _is_working(connection: Any, pid: int, within_s: float) -> bool:
    """Whether a process of the server runs a statement, or has just ended one."""
    cursor = connection.cursor()
    cursor.execute(
        f"SELECT FROM pg_stat_activity WHERE pid = {pid} AND (state = 'active' AND wait_event_type"
        " IS DISTINCT FROM 'Client' OR state = 'idle in transaction'"
        f" AND state_change > now() - interval '{within_s} s')"
    )
    return bool(cursor.rowcount)


def _shut_down(descriptor: int) -> None:
    """Wake the thread that waits for a socket. The driver still owns it."""
    borrowed = socket.socket(fileno=descriptor)
    try:
        borrowed.shutdown(socket.SHUT_RDWR)
    finally:
        borrowed.detach()


def call_with_timeout[T](seconds: float, work: Callable[[], T]) -> T:
    """Call a function that may never return. Raises `TimeoutError`, and leaves its thread."""
    done: Future[T] = Future()

    def call() -> None:
        try:
            done.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            done.set_exception(error)

    thread = threading.Thread(target=call, name="aegis-watch", daemon=True)
    thread.start()
    thread.join(seconds)
    if not done.done():
        raise TimeoutError(f"no answer within {seconds:g} s")
    return done.result()
