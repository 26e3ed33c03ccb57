"""A view that fails is reported, in the log and to the shards that ask it."""

from __future__ import annotations

import socket
import sys
import threading
from contextlib import closing, contextmanager

import pytest

from aegis_cluster.errors import NotReady, invariant
from aegis_cluster.ids import NodeId
from aegis_cluster.network.packet_channel import PacketChannel
from aegis_cluster.network.shard_board import ShardHeartbeats
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, ensure_nodes
from aegis_cluster.node.view_host import HostedNode, ViewHost
from aegis_cluster.node.view_lines import numbered, split
from aegis_cluster.node.view_process import ViewProcess
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.protocol import Api, decode_reply, encode_request
from tests.waiting import WAIT_MAX_S, wait_until

(REQUEST,) = map(bytes, encode_request(Api.CLUSTER_VIEW, [], correlation=1, ms_left=1_000))


@contextmanager
def hosted(directory, reported):
    """Run a host in a thread, and yield the supervisor's end of its line."""
    (node,) = ensure_nodes(directory, ClusterOptions(nodes=1))
    ours, theirs = socket.socketpair()
    with ours, theirs, closing(ShardHeartbeats.create(1)) as board:
        who = HostedNode(node.config, NodeId(1), "cluster", "boot", 0)
        host = ViewHost(who, PacketChannel(theirs), board, log=reported.append)
        thread = threading.Thread(target=host.run)
        thread.start()
        try:
            yield ours
        finally:
            host.stop()
            thread.join()


def asked(line, packet):
    packets = PacketChannel(line)
    line.settimeout(WAIT_MAX_S)
    packets.send(packet)
    (answer,) = packets.receive()
    return answer


def refusal(packet):
    reply = decode_reply([packet])
    error = error_from_reply(reply.code, reply.fields)
    assert isinstance(error, NotReady)
    return str(error)


def test_requests_are_answered_with_an_error_if_the_view_cannot_be_opened(tmp_path, monkeypatch):
    """Without an answer, they would wait until they time out."""

    def fail(_):
        raise ImportError("no such library")

    monkeypatch.setattr(ViewHost, "_open_view", fail)
    reported = []
    with hosted(tmp_path, reported) as line:
        wait_until(lambda: reported != [], "it is in the log")
        number, packet = split(asked(line, numbered(7, REQUEST)))
    assert number == 7
    assert "no such library" in refusal(packet)


def test_requests_are_answered_with_an_error_while_the_view_has_no_process(tmp_path):
    view = ViewProcess([], [], notify=print)
    view._relay.start()
    try:
        with view.open_line() as line:
            assert "does not run" in refusal(asked(line, REQUEST))
    finally:
        view.end()


HALF_AN_ANSWER = """
import os, socket, sys
from aegis_cluster.network.packet_channel import PacketChannel

handle = socket.socket(fileno=int(sys.argv[2]))
line = PacketChannel(handle)
handle.setblocking(True)
print("listens", flush=True)
while packets := line.receive():
    if not os.path.exists(sys.argv[1]):
        open(sys.argv[1], "w").close()
        handle.send(b"\\xff\\x00\\x00\\x00half")
        sys.exit("the reason")
    line.send(packets[0])
"""


@pytest.mark.slow
def test_a_view_that_dies_within_an_answer_does_not_spoil_the_line_of_a_shard(tmp_path):
    reported = []
    command = [sys.executable, "-c", HALF_AN_ANSWER, str(tmp_path / "died")]
    view = ViewProcess(command, [], notify=reported.append)
    view.start(reported.append)
    try:
        with view.open_line() as line:
            wait_until(lambda: "listens\n" in reported, "the first one listens")
            PacketChannel(line).send(b"first")
            wait_until(lambda: reported.count("listens\n") == 2, "the second one listens")
            assert asked(line, b"second") == b"second"
    finally:
        view.end()
    assert view.failure == "the cluster view ended with code 1: the reason"


class BrokenView:
    """A view whose first turn breaks an invariant."""

    def __init__(self, closed):
        self.sockets = []
        self._closed = closed

    def follow(self, *_):
        pass

    def turn(self):
        invariant(False, "a view of two leaders")

    def close(self):
        self._closed.append(self)


def test_a_view_that_breaks_an_invariant_is_logged_and_opened_again(tmp_path, monkeypatch):
    closed, reported = [], []
    monkeypatch.setattr(ViewHost, "_open_view", lambda _: BrokenView(closed))
    with hosted(tmp_path, reported):
        wait_until(lambda: len(closed) > 1, "another one was opened")
    assert reported == ["the cluster view has failed: InvariantBroken: a view of two leaders"]
