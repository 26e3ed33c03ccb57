"""Reads the messages of a replication slot, and confirms them.

PostgreSQL may delete log that is confirmed, so only changes that the change feed has may be
confirmed.

Two cursors of psycopg2 share the connection. A cursor that reads also answers the server by itself.
Once it has confirmed a position, it raises that with every keepalive, which would be wrong for
streamed transactions: they arrive later than their place in the log. So one cursor reads and never
confirms, and the other one confirms and never reads.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from aegis_cluster.host import system

HEARTBEAT_S: Final = 1.0
"""The interval between confirmations, in seconds."""
QUIET_S: Final = 5 * HEARTBEAT_S
"""The interval between keepalives if there is nothing new to confirm, in seconds."""
_ONLY_WHEN_ASKED_S: Final = 1e9


class SlotStream:
    """A connection to a replication slot. Only one thread may use it.

    connection: a replication connection, which `close` closes.
    options: the plugin's options.
    """

    def __init__(self, connection: Any, slot: str, options: dict[str, str]) -> None:
        self._connection = connection
        self._reader = connection.cursor()
        self._writer = connection.cursor()
        self._reader.start_replication(
            slot_name=slot, decode=False, options=options, status_interval=_ONLY_WHEN_ASKED_S
        )
        self._last: Any = None
        self._confirmed_lsn = 0
        self._confirmed_at = 0.0
        self.is_awaited = False
        """Whether the server's commits wait for confirmations, which are then sent at once."""

    @property
    def server_lsn(self) -> int:
        """The end of the server's log, as of its last message."""
        return self._reader.wal_end or 0

    @property
    def sent_ms(self) -> float:
        """The time of the server's last message in ms, by the server's clock."""
        return 0 if self._last is None else self._last.send_time.timestamp() * 1000

    def read(self) -> Iterator[bytes]:
        """Yield the messages that have arrived."""
        read = self._reader.read_message
        while (message := read()) is not None:
            self._last = message
            yield message.payload

    def wait(self, seconds: float) -> bool:
        """Wait for data. Returns whether any arrived in time, which may be only a keepalive."""
        return system.is_readable(self._connection, max(0.0, seconds))

    def confirm(self, lsn: int) -> None:
        """Confirm the log up to an LSN if it is time. This also keeps the connection alive."""
        now = system.monotonic()
        pause_s = QUIET_S if lsn <= self._confirmed_lsn else 0.0 if self.is_awaited else HEARTBEAT_S
        if now >= self._confirmed_at + pause_s:
            self._confirm(lsn)
            self._confirmed_at = now

    def _confirm(self, lsn: int) -> None:
        self._writer.send_feedback(write_lsn=lsn, flush_lsn=lsn, force=True)
        self._confirmed_lsn = lsn

    def close(self, lsn: int) -> None:
        """Confirm the log up to an LSN, and disconnect."""
        try:
            if lsn > self._confirmed_lsn:
                self._confirm(lsn)
        finally:
            self._connection.close()
