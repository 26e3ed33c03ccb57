"""The process of the cluster view: `python -m aegis_cluster.node.view_host`; see `view_process`.

The view is a table of live nodes and leases, which the Raft library pysyncobj replicates.

The idea: one loop owns the sockets, pysyncobj and the load figures, and answers the requests of the
node's shards in the native protocol.

The rule it protects: errors of the view are written to the log and to replies. What ends the
process all the same, such as an abort in libzmq, ends nothing else.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import math
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import psutil
import zmq

from aegis_cluster.cluster.address_book import at_start
from aegis_cluster.config import NodeAddress, view_endpoint
from aegis_cluster.errors import AegisError, InvariantBroken, NotReady, PeerViolation
from aegis_cluster.host.child_log import log_to_parent
from aegis_cluster.ids import METADATA_VOTERS
from aegis_cluster.network.packet_channel import PacketChannel
from aegis_cluster.network.shard_board import ShardHeartbeats, StartedProcess
from aegis_cluster.node.directory.address_file import read_address_book
from aegis_cluster.node.directory.identity import read_identity, with_stored_node_id
from aegis_cluster.node.load import machine_load, process_load
from aegis_cluster.node.node_security import listening_host, node_keys
from aegis_cluster.node.view_lines import answer_to, numbered, split
from aegis_cluster.node_config import own_node_config
from aegis_cluster.storage.inspect.read_only import ReadOnlyDisk
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.records import LeaseAction
from aegis_cluster.wire.protocol import Api, check_version, decode_request

if TYPE_CHECKING:
    from aegis_cluster.ids import NodeId
    from aegis_cluster.node.view.view import View
    from aegis_cluster.node_config import NodeConfig

# The intervals for reading the nodes' addresses (the address book), and for measuring the load.
BOOK_S: Final = 0.5
PROBE_S: Final = 2.0
_PAUSE_S: Final = 0.2


class HostedNode(NamedTuple):
    """The node.

    boot_id, since_ms: of its supervisor.
    """

    config: NodeConfig
    node: NodeId
    cluster_id: str
    boot_id: str
    since_ms: int


class ViewHost:
    """Hosts the node's copy of the view: the replicated table of live nodes and leases.

    line: the channel to the supervisor.
    """

    def __init__(
        self,
        who: HostedNode,
        line: PacketChannel,
        board: ShardHeartbeats,
        *,
        log: Callable[[str], None],
    ) -> None:
        self._config = config = who.config
        self._node = who.node
        self._cluster_id = who.cluster_id
        self._line = line
        self._board = board  # shared memory with the shards' pids and heartbeats
        self._log = log
        self._who: dict[str, Any] = {
            "name": config.name,
            "boot_id": who.boot_id,
            "since_ms": who.since_ms,
            "host": config.host,
            "base_port": config.base_port,
        }
        self._stopping = False
        self._view: View | None = None
        self._processes: dict[StartedProcess, psutil.Process] = {}
        """Each measures the use of processors since it was last asked."""
        self._stuck: list[int] = []
        self._probed_at = self._read_at = 0.0
        self._failure = "it is starting"

    def stop(self) -> None:
        """End `run` after this turn. A signal handler may call this."""
        self._stopping = True

    def run(self) -> None:
        """Run until `stop`, or until the supervisor is gone. A leader then hands over."""
        while not self._stopping and self._line.is_open:
            try:
                self._turn()
            except (Exception, InvariantBroken) as error:  # noqa: BLE001 - the top of this process
                self._failed(error)
        if self._view is not None:
            self._view.close()

    def _failed(self, error: BaseException) -> None:
        """Log an error and continue. After a broken invariant, the view is opened again."""
        if isinstance(error, InvariantBroken) and self._view is not None:
            broken = self._view
            self._view = None
            with contextlib.suppress(Exception):
                broken.close()
        reason = f"{type(error).__name__}: {error}"
        if reason != self._failure:
            self._failure = reason
            self._log(f"the cluster view has failed: {reason}")
        time.sleep(_PAUSE_S)

    def _turn(self) -> None:
        if self._wait():  # even while there is no view
            self._line.flush()
            for packet in self._line.receive():
                self._answer(*split(packet))
        if self._view is None:
            self._view = self._open_view()
        now = time.monotonic()
        if now - self._probed_at >= PROBE_S:
            self._probed_at = now
            self._view.announcement = self._announcement()
        if now - self._read_at >= BOOK_S:
            self._read_at = now
            self._follow_book(self._view)
            self._follow_stuck(self._view)
        self._view.turn()

    def _open_view(self) -> View:
        """Open the view. A missing or broken pysyncobj fails here and affects only the view."""
        from aegis_cluster.node.view.transport import Setup
        from aegis_cluster.node.view.view import View

        first = self._config.numbered_peers[:METADATA_VOTERS]
        identity = read_identity(ReadOnlyDisk(), str(self._config.data))
        # This node has found its cluster by itself, so positions in `peers` are not ids.
        if identity is not None and identity.is_unnumbered:
            initial_members = identity.initial_members[:METADATA_VOTERS]
            first = tuple(
                NodeAddress(initial_member.host, initial_member.base_port)
                for initial_member in initial_members
            )
        voters = {number: view_endpoint(*peer) for number, peer in enumerate(first, start=1)}
        listen = view_endpoint(listening_host(self._config), self._config.base_port)
        keys = node_keys(self._config)
        setup = Setup(self._cluster_id, self._node, voters, listen=listen, keys=keys)
        view = View(setup, log=self._log)
        self._follow_book(view)
        return view

    def _follow_book(self, view: View) -> None:
        """Pass to the view the address book, which the node's first shard keeps up to date."""
        config = self._config
        book = at_start(
            read_address_book(config.data),
            me=self._node,
            name=config.name,
            address=config.address,
            peers=config.numbered_peers,
            join=config.others,
        )
        view.follow({n: view_endpoint(*at) for n, at in book.nodes.items() if at}, book.voters)

    def _wait(self) -> bool:
        """Wait until something arrives, or the view is due. Returns whether the line is ready."""
        view = self._view
        poller = zmq.Poller()
        line = self._line.fileno()
        poller.register(line, zmq.POLLIN | zmq.POLLOUT if self._line.has_unsent else zmq.POLLIN)
        if view:
            for source in view.sockets:
                poller.register(source, zmq.POLLIN)
        wait_s = (view and view.wait_s) or _PAUSE_S
        return any(source == line for source, _ in poller.poll(math.ceil(wait_s * 1_000)))

    # ---- shards

    def _follow_stuck(self, view: View) -> None:
        """Announce at once that a shard is stuck, or works again."""
        stuck = [shard for shard in self._board.shards if self._board.stuck_ms(shard)]
        if stuck != self._stuck:
            self._stuck = stuck
            view.announce_now(self._announcement())

    def _announcement(self) -> dict[str, Any]:
        """Return this node's announcement."""
        known = self._processes
        self._processes = {}
        shards = []
        for number in self._board.shards:
            if (started := self._board.process(number)) is None:
                continue
            with contextlib.suppress(psutil.Error):  # it has ended
                process = known.get(started) or psutil.Process(started.pid)
                self._processes[started] = process
                shards.append(
                    {
                        "shard": number,
                        "boot_id": started.boot_id,
                        "since_ms": started.since_ms,
                        "stuck_ms": self._board.stuck_ms(number),
                        **process_load(process),
                    }
                )
        load = machine_load(self._config.data)
        return {**self._who, "wall_ms": _wall_ms(), "load": load, "shards": shards}

    # ---- requests of shards

    def _answer(self, shard_connection: int, packet: bytes) -> None:
        try:
            request = decode_request([packet])
        except PeerViolation as error:
            self._log(f"a shard sent a malformed request: {error}")
            return

        def answer(result: Sequence[Any] | AegisError) -> None:
            # If the buffer is full, the shard's own timeout answers its client.
            with contextlib.suppress(OSError):
                self._line.send(numbered(shard_connection, answer_to(request, result)))

        try:
            if self._view is None:
                raise NotReady(f"The cluster view is down: {self._failure}.")
            match check_version(request):
                case Api.CLUSTER_VIEW:
                    answer([self._view.described()])
                case Api.LEASE:
                    action, *fields = read(LeaseAction, request.fields)
                    self._view.lease(action, fields, answer)
                case api:
                    raise PeerViolation(f"Api {api.name} is not for the cluster view.")
        except AegisError as error:
            answer(error)


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


def _leave_out_cryptography() -> None:
    """pysyncobj loads these 6 MB if they are installed, for links of its own that we do not use."""
    sys.modules["cryptography"] = None  # type: ignore[assignment]


def main() -> None:
    """Parse the command line, and run the view until SIGTERM."""
    parser = argparse.ArgumentParser(prog="aegis-view", description=__doc__)
    parser.add_argument("--config", type=Path)
    for name in ("--cluster-id", "--boot-id"):
        parser.add_argument(name, required=True)
    for name in ("--node", "--since-ms", "--board-fd"):
        parser.add_argument(name, type=int, required=True)
    parser.add_argument("line", type=int)
    given = parser.parse_args()
    log_to_parent()
    _leave_out_cryptography()
    config = with_stored_node_id(replace(own_node_config(given.config), id=given.node))
    host = ViewHost(
        HostedNode(config, given.node, given.cluster_id, given.boot_id, given.since_ms),
        PacketChannel(socket.socket(fileno=given.line)),
        ShardHeartbeats(given.board_fd),
        log=partial(logging.getLogger(__name__).info, "%s"),
    )
    signal.signal(signal.SIGTERM, lambda *_: host.stop())
    host.run()


if __name__ == "__main__":
    main()
