"""A shard without descriptors for a client says so, to the client and in its log."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
import zmq

from aegis_cluster.broker.network.sockets import Sockets
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.errors import Unavailable
from aegis_cluster.storage.files.descriptors import CONNECTIONS_MIN, SPARE, Descriptors
from aegis_cluster.testing.simulator.disk import SimulatedDisk
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.protocol import decode_reply
from tests.waiting import wait_until


@pytest.mark.slow
def test_a_client_too_many_learns_why_and_served_when_another_has_left(caplog):
    disk = SimulatedDisk()
    disk.open_files_max = SPARE
    count = Descriptors(disk, lambda: 0, lambda: 0)
    count.measure()
    heard = set()

    def turn():
        sockets.poll(5)
        for listener in Listener:
            while (received := sockets.receive(listener)) is not None:
                heard.add(bytes(received[1][-1]))
        list(sockets.disconnected_clients())
        sockets.check_connections(0)
        list(sockets.cut_off())
        return heard

    def connect(name, listener=Listener.CONTROL):
        client = stack.enter_context(context.socket(zmq.DEALER))
        client.set(zmq.LINGER, 0)
        client.connect(sockets.address(listener))
        client.send(name)
        return client

    def is_served(client, name):
        client.send(name)
        return name in turn()

    with ExitStack() as stack:
        context = stack.enter_context(zmq.Context())
        sockets = Sockets(dict.fromkeys(Listener, "tcp://127.0.0.1:*"))
        stack.callback(sockets.close)
        sockets.count_in(count)
        served = [connect(b"%d" % number) for number in range(CONNECTIONS_MIN)]
        wait_until(lambda: len(turn()) == CONNECTIONS_MIN, "the first ones are served")

        late = connect(b"late")
        wait_until(lambda: b"late" in turn() or late.poll(0), "an answer")
        assert b"late" not in heard
        reply = decode_reply(late.recv_multipart())
        refusal = error_from_reply(reply.code, reply.fields)
        assert isinstance(refusal, Unavailable)
        assert "LimitNOFILE" in str(refusal)
        assert caplog.text.count("New clients are rejected") == 1

        peer = connect(b"peer", Listener.PEERS)
        wait_until(lambda: b"peer" in turn(), "other nodes are served")
        peer.close()
        served[0].close()
        wait_until(lambda: is_served(late, b"again"), "the client is served")
