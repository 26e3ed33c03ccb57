"""Runs the process of the cluster view (`view_host`), and connects the node's shards to it.

The view keeps leases and the list of live nodes. A line is a socket pair to the view or to a shard.

The idea: clients cannot connect to the view itself, whose socket is for nodes. They ask any shard,
and the shard asks over a pair of local sockets that it inherited (`open_line`). A thread of the
supervisor passes whole packets on, so that either end may die in the middle of one.

The rule it protects: a failure of the view never affects the supervisor or the shards. Neither its
Raft library (PySyncObj) nor its ZeroMQ sockets are in this process.
"""

from __future__ import annotations

import itertools
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from aegis_cluster.errors import NotReady, PeerViolation
from aegis_cluster.host import children, system
from aegis_cluster.host.inbox import Inbox
from aegis_cluster.network.packet_channel import PacketChannel
from aegis_cluster.node.side_process import SupervisedProcess
from aegis_cluster.node.view_lines import answer_to, numbered, split
from aegis_cluster.wire.protocol import decode_request

VIEW_MODULE: Final = "aegis_cluster.node.view_host"
_VIEW: Final = 0
"""The number of the line to the view."""


class ViewProcess(SupervisedProcess):
    """The process that has a node's copy of the cluster view.

    command: gets the descriptor of its line as a last argument.
    inherits: other descriptors.
    """

    def __init__(
        self, command: Sequence[str], inherits: Sequence[int], *, notify: Callable[[str], None]
    ) -> None:
        super().__init__("the cluster view", notify)
        self._command = command
        self._inherits = inherits
        self._numbers = itertools.count(_VIEW + 1)
        """A restarted shard has another number, and so gets no answer that was for the last."""
        self._inbox: Inbox[Callable[[], None]] = Inbox()
        """Calls to be made in the thread."""
        self._relay = threading.Thread(target=self._pass_on, daemon=True, name="view-lines")
        # Only that thread uses these:
        self._lines: dict[int, PacketChannel] = {}
        self._is_passing = True

    def start(self, give_up: Callable[[str], None]) -> None:
        self._relay.start()
        super().start(give_up)

    def end(self) -> None:
        """End the process; a leader hands over first."""
        super().end()
        if self._relay.is_alive():
            self._inbox.put(self._stop_passing)
            self._relay.join()
        self._inbox.close()

    def open_line(self) -> socket.socket:
        """Return the socket that a new shard process inherits. Raises `OSError`."""
        return self._open(next(self._numbers))

    def _open(self, number: int) -> socket.socket:
        ours, theirs = socket.socketpair()
        self._inbox.put(partial(self._opened, number, PacketChannel(ours)))
        return theirs

    def _spawn(self) -> children.Process:
        with self._open(_VIEW) as line:
            command = [*self._command, str(line.fileno())]
            return children.start_server(command, [*self._inherits, line.fileno()])

    # ---- the thread

    def _pass_on(self) -> None:
        while self._is_passing:
            self._wait()
            while (event := self._inbox.get(0)) is not None:
                event()
            for number, line in list(self._lines.items()):
                line.flush()
                for packet in line.receive():
                    if number == _VIEW:
                        self._answered(packet)
                    else:
                        self._asked(number, packet)
                if not line.is_open:
                    self._lines.pop(number).close()

    def _wait(self) -> None:
        poll = system.new_poll()
        poll.register(self._inbox.fileno(), system.READABLE)
        for line in self._lines.values():
            poll.register(line.fileno(), system.READABLE | system.WRITABLE * line.has_unsent)
        poll.poll()

    def _opened(self, number: int, line: PacketChannel) -> None:
        if number in self._lines:
            self._lines[number].close()
        self._lines[number] = line

    def _stop_passing(self) -> None:
        self._is_passing = False
        while self._lines:
            self._lines.popitem()[1].close()

    def _asked(self, number: int, packet: bytes) -> None:
        if self._send(_VIEW, numbered(number, packet)):
            return
        why = "takes no requests" if _VIEW in self._lines else "does not run; see node.log"
        with suppress(PeerViolation):
            refusal = NotReady(f"The cluster view is down: its process {why}.")
            self._send(number, answer_to(decode_request([packet]), refusal))

    def _answered(self, packet: bytes) -> None:
        # If the shard is gone or its line is full, its own timeout answers its client.
        self._send(*split(packet))

    def _send(self, number: int, packet: bytes) -> bool:
        try:
            self._lines[number].send(packet)
        except KeyError, OSError:
            return False
        return True
