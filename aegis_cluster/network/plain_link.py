"""An unencrypted TCP connection that speaks ZeroMQ's protocol (ZMTP) without libzmq.

The idea: libzmq has a thread of its own for all connections, so each message costs two wake-ups and
many system calls. Here the owner's loop reads and writes the connection itself: usually one call
for a message. Both ends may be libzmq.

The rules it protects:
- No call waits.
- Nothing is lost in silence: what the kernel does not take waits here, and is counted.
- An end that waits for the other hears something from it several times a second. A link to a node
  that is silent is lost, but a large part may take as long as it needs.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING, ClassVar, Final

from aegis_cluster.config import host_of
from aegis_cluster.host import system
from aegis_cluster.limits import KIB, LINK_TIMEOUT_MS_DEFAULT, MIB
from aegis_cluster.network.dialer import CONNECTED, LOST
from aegis_cluster.network.link_limits import HANDSHAKE_MS, HEARTBEAT_MS, PART_BYTES_MAX, STALL_MS
from aegis_cluster.network.zmtp import DEALER, PING, ROUTER, Zmtp, encode
from aegis_cluster.security.handshakes import FAILED_NO_DETAIL, FAILED_PROTOCOL, UNREACHABLE

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import WireBuffer

REFUSED: Final = FAILED_PROTOCOL
ENDED: Final = FAILED_NO_DETAIL

CONNECT_S: Final = 1.0
"""The kernel's own attempt takes minutes and repeats its packet at growing intervals, so after a
long outage it would wait equally long for the next one."""
READ_BYTES: Final = 64 * KIB
READ_LARGE_BYTES: Final = 1 * MIB
JOINED_BYTES: Final = 64 * KIB
"""The frames of a smaller message are cheaper to copy than to pass one by one."""
QUEUE_FRAMES_MAX: Final = 2_000
"""Headers and parts that may wait here. Another message is refused then."""
QUEUED_BYTES_MIN: Final = 16 * KIB
"""The frames of a message that are smaller on average are joined before they wait. Otherwise a few
messages with many parts would use up the queue."""
FRAMES_PER_CALL: Final = 1_000
"""The kernel takes at most 1,024 buffers at once."""
BEATS_PER_SILENCE: Final = 4
"""The other end is silent after so many beats (heartbeat intervals) without a byte from it."""
REVIVAL_BEATS: Final = 7
"""After a network failure, delayed bytes may arrive shortly before the connection closes. Such a
connection still counts as silent."""
REST_BEATS: Final = 40
"""A connection on which nobody waits gets a ping after so many beats without a byte."""
PONG_BYTES_MAX: Final = 32


def is_plain(endpoint: str, keys: object | None) -> bool:
    """Whether links at or to this endpoint speak ZMTP themselves."""
    return keys is None and endpoint.startswith("tcp://")


def tcp_address(endpoint: str) -> tuple[socket.AddressFamily, tuple[str, int]]:
    """Return the family and the address of an endpoint with an IP address. `*` as the port: any."""
    host = host_of(endpoint) or ""
    port = endpoint.rpartition(":")[2]
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return family, (host, 0 if port == "*" else int(port))


class PlainConnection:
    """One end of a connection. Times are in seconds on the owner's clock.

    The owner calls `read` when `fileno()` is readable, and `flush` when it is writable while
    `wants_to_write`. It calls `events` after these if `has_news`, and when it is `due`.

    handle: an open connection, or one that is being opened from here (dials).
    stall_ms: the kernel breaks the connection if the other end accepts nothing for this time.
    """

    silent_ms: int = 0
    """The connection counts as lost after this time without any received byte; 0: it never does."""
    trusts_sizes: ClassVar[bool] = False
    """Whether a large part's memory is allocated as soon as its size is announced."""

    def __init__(
        self,
        handle: socket.socket,
        now: float,
        *,
        part_bytes_max: int,
        stall_ms: int = STALL_MS,
        dials: bool = False,
    ) -> None:
        handle.setblocking(False)
        system.tune_connection(handle, stall_ms)
        self.received = 0
        """The number of received bytes."""
        self.unsent = 0
        """The number of bytes that wait here to be sent."""
        self.held = 0
        """The memory of a message that has not arrived whole, in bytes."""
        self.wants_to_write = dials
        self.has_news = False
        """Whether `events` has something to report."""
        self.is_up = False
        """Whether messages can be sent."""
        self.closed = False
        self.may_rest = False
        """Whether nothing waits for the other end, or is kept waiting by this one. The owner sets
        it before `events`."""
        self.is_resting = False
        """Whether the next beat is far away, so that `wake` has to be called before a request."""
        self.due = now + CONNECT_S
        """The time at which `events` has to be called next."""
        self._handle = handle
        self._zmtp = Zmtp(
            DEALER if dials else ROUTER, part_bytes_max, trusts_sizes=self.trusts_sizes
        )
        self._dials = self._is_connecting = dials
        self._greet_until = now + HANDSHAKE_MS / 1_000
        self._queue: deque[WireBuffer] = deque()
        self._sending = threading.Lock()
        """Held while anything is sent, because of `ping_aside`."""
        self._news: list[int] = []
        self._has_connected = False
        self._has_ended = False
        self._has_sent = False
        """Whether anything was sent since the last beat."""
        self._received_before = 0
        """The received bytes at the last beat."""
        self._quiet_beats = 0
        self._revival_beats = 0
        """Beats until a connection that was silent no longer counts as that."""
        self._write([self._zmtp.greeting], len(self._zmtp.greeting))

    def fileno(self) -> int:
        return self._handle.fileno()

    @property
    def name(self) -> bytes:
        """The name that the other end has given itself; b"" for most."""
        return self._zmtp.name

    @property
    def was_silent(self) -> bool:
        """Whether the other end was silent before. If the connection has ended, this was probably
        the network's doing, and not that of its process."""
        return self._revival_beats > 0

    @property
    def failure(self) -> str | None:
        """How the other end has broken the protocol; None: it has not."""
        return self._zmtp.failure

    # ---- messages

    def read(self) -> list[list[WireBuffer]]:
        """Return the messages that are whole now. A busy connection may have more to read."""
        zmtp = self._zmtp
        data = b"" if self._has_ended else self._receive(READ_BYTES)
        if not data:
            return []
        messages = zmtp.receive(data)
        while zmtp.missing and zmtp.failure is None:
            if zmtp.large is None:
                data = self._receive(min(zmtp.missing, READ_LARGE_BYTES))
                size = len(data)
                messages += zmtp.receive(data)
            else:
                size = self._receive_into(zmtp.large[-zmtp.missing :])
                messages += zmtp.filled(size)
            if not size:
                break
        self.held = zmtp.held
        if zmtp.has_news:
            self._react()
        return messages

    def _receive(self, size: int) -> bytes:
        """Return received bytes; b"" if there are none now, or if the connection has ended."""
        data = b""
        try:
            data = self._handle.recv(size)
        except BlockingIOError:
            return data
        except OSError:
            pass
        if data:
            self.received += len(data)
        else:
            self._end(LOST if self._zmtp.is_ready else ENDED)
        return data

    def _receive_into(self, buffer: memoryview) -> int:
        """Receive into an existing buffer, and return the number of bytes."""
        size = 0
        try:
            size = self._handle.recv_into(buffer)
        except BlockingIOError:
            return size
        except OSError:
            pass
        self.received += size
        if not size:
            self._end(LOST)
        return size

    def _react(self) -> None:
        """Answer commands, and note the end of the handshake."""
        zmtp = self._zmtp
        zmtp.has_news = False
        answer = b"".join(zmtp.answers)
        zmtp.answers.clear()
        # Who does not read gets no more answers to pings, and hears what waits.
        if answer and self.unsent < JOINED_BYTES:
            self._write([answer], len(answer))
        if zmtp.failure is not None:
            self._end(LOST if zmtp.is_ready else REFUSED)
        elif zmtp.is_ready and not self._has_connected:
            self._has_connected = self.is_up = True
            self.due = 0.0
            self._notify(CONNECTED)

    def send(self, message: Sequence[WireBuffer]) -> bool:
        """Send a message. Returns False if there is no connection, or if too much waits."""
        if not self.is_up or len(self._queue) >= QUEUE_FRAMES_MAX:
            return False
        frames, size = encode(message)
        return self._write([b"".join(frames)] if size < JOINED_BYTES else frames, size)

    def _write(self, frames: list[WireBuffer], size: int) -> bool:
        self._has_sent = True
        sent = 0
        self._sending.acquire()  # `with` is slow in compiled code
        try:
            if not self.wants_to_write:
                if len(frames) == 1:
                    sent = self._handle.send(frames[0])
                else:
                    sent = system.send_parts(self._handle, frames[:FRAMES_PER_CALL])
                if sent == size:
                    return True
            self.wants_to_write = True
        except BlockingIOError:
            self.wants_to_write = True
        except OSError:
            return self._stop_sending()
        finally:
            self._sending.release()
        if size < len(frames) * QUEUED_BYTES_MIN:
            frames = [b"".join(frames)]
        self._queue.extend(frames)
        self.unsent += size
        self._sent(sent)
        return True

    def ping_aside(self) -> None:
        """Let the other end hear something while the owner is busy. Another thread calls this."""
        with self._sending, contextlib.suppress(OSError):
            if self.is_up and not self.wants_to_write and self._handle.send(PING) < len(PING):
                self._handle.shutdown(socket.SHUT_RDWR)  # the rest could not come after it

    def flush(self) -> None:
        """Send what waits."""
        while self._queue:
            frames = list(islice(self._queue, FRAMES_PER_CALL))
            try:
                sent = system.send_parts(self._handle, frames)
            except BlockingIOError:
                return
            except OSError:
                self._stop_sending()
                if self._is_connecting:
                    self._end(ENDED)
                return
            self._is_connecting = False
            self._sent(sent)
            if self._queue and len(frames) < FRAMES_PER_CALL:
                return  # the kernel takes no more now
        self.wants_to_write = False

    def _sent(self, size: int) -> None:
        """Remove bytes from the queue that the kernel has taken."""
        self.unsent -= size
        queue = self._queue
        while queue and len(queue[0]) <= size:  # an empty part at the end goes, too
            size -= len(queue.popleft())
        if size:
            queue[0] = memoryview(queue[0])[size:]

    def _stop_sending(self) -> bool:
        """Send nothing more. The end is only reported once everything that came before it is
        read."""
        self.is_up = self.wants_to_write = False
        self._queue.clear()
        self.unsent = 0
        return False

    # ---- changes

    def events(self, now: float) -> list[int]:
        """Return what has changed: `CONNECTED`, `LOST`, or how the handshake has failed. The
        connection is of no use after the last two."""
        if now >= self.due and not self._has_ended:
            self._beat(now)
        news = self._news
        self._news = []
        self.has_news = False
        return news

    def _beat(self, now: float) -> None:
        """Send a ping if the other end has heard nothing from us, and note whether it is silent.

        A pause of this process does not count as silence, because this counts beats."""
        if not self._zmtp.is_ready:
            self.due = self._greet_until
            if self._is_connecting or now >= self._greet_until:
                self._end(ENDED)
            return
        silent_ms = self._silent_ms()
        beat_ms = self._beat_ms()
        heard = self.received - self._received_before
        self.is_resting = self._dials and self.may_rest and heard > 0
        self.due = now + beat_ms / 1_000 * (REST_BEATS if self.is_resting else 1)
        if heard:
            self._received_before = self.received
            self._quiet_beats = 0
        else:
            self._quiet_beats += 1
            if self._quiet_beats >= BEATS_PER_SILENCE:
                self._revival_beats = REVIVAL_BEATS + 1
            if silent_ms and self._quiet_beats * beat_ms >= silent_ms:
                self._end(LOST)
                return
        self._revival_beats = max(0, self._revival_beats - 1)
        if self._wants_ping(heard) and not self._queue:
            self._write([PING], len(PING))
        self._has_sent = False

    def _wants_ping(self, heard: int) -> bool:
        """Whether this beat should ask the peer for a sign of life.

        heard: the bytes that have come since the last beat.
        """
        if self.is_resting:
            return False
        if self._dials or not self.may_rest:
            return not self._has_sent or not heard  # who only receives may send nothing on its own
        if heard:  # a client that waits sends pings, but they may be behind a large message
            return not self._has_sent and (heard > PONG_BYTES_MAX or self.held > 0)
        return self._quiet_beats % (2 * REST_BEATS) == 0

    def wake(self, now: float) -> None:
        """End a rest, so that silence is noticed in its usual time from now on."""
        self.is_resting = False
        self.due = now + self._beat_ms() / 1_000

    def _silent_ms(self) -> int:
        return self.silent_ms or round(self._zmtp.silence_s * 1_000)

    def _beat_ms(self) -> float:
        return min(HEARTBEAT_MS, self._silent_ms() / BEATS_PER_SILENCE or HEARTBEAT_MS)

    def _end(self, event: int) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._stop_sending()
            self._notify(UNREACHABLE if self._is_connecting else event)

    def _notify(self, event: int) -> None:
        self._news.append(event)
        self.has_news = True

    def close(self) -> None:
        """Close the connection, and drop what waits in it."""
        self.closed = self._has_ended = True
        self._stop_sending()
        with self._sending:  # the descriptor may be another connection's at once
            self._handle.close()


class PlainLink(PlainConnection):
    """One attempt to connect, and then the connection.

    address: an endpoint with an IP address.
    """

    silent_ms = LINK_TIMEOUT_MS_DEFAULT
    part_bytes_max: ClassVar[int] = PART_BYTES_MAX

    def __init__(self, address: str, now: float) -> None:
        family, socket_address = tcp_address(address)
        handle = socket.socket(family, socket.SOCK_STREAM)
        handle.setblocking(False)
        code = handle.connect_ex(socket_address)
        super().__init__(handle, now, part_bytes_max=self.part_bytes_max, dials=True)
        if code not in system.CONNECTING:
            self._end(ENDED)
