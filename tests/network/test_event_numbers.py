"""Links without keys use the numbers of libzmq's events without importing it."""

import zmq

from aegis_cluster.network import dialer
from aegis_cluster.security import handshakes


def test_the_numbers_are_those_of_libzmq():
    assert dialer.CONNECTED == zmq.EVENT_HANDSHAKE_SUCCEEDED
    assert dialer.LOST == zmq.EVENT_DISCONNECTED
    assert handshakes.UNREACHABLE == zmq.EVENT_CONNECT_RETRIED
    for name in ("FAILED_NO_DETAIL", "FAILED_PROTOCOL", "FAILED_AUTH"):
        assert getattr(handshakes, name) == getattr(zmq, f"EVENT_HANDSHAKE_{name}")
