"""Host names are resolved in the background, and new addresses are used."""

from __future__ import annotations

import socket
import threading

import pytest

from aegis_cluster.network.host_name import HostName
from tests.waiting import WAIT_MAX_S, wait_until

V4, V6 = socket.AF_INET, socket.AF_INET6


@pytest.fixture
def names(monkeypatch):
    """Replace the name server: hosts have addresses, or an event that delays the answer."""
    known = {}

    def getaddrinfo(host, port, **_):
        answer = known.get(host)
        if isinstance(answer, threading.Event):
            answer.wait(WAIT_MAX_S)
            answer = None
        if not answer:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [
            (V6 if ":" in address else V4, socket.SOCK_STREAM, 6, "", (address, port))
            for address in answer
        ]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return known


@pytest.mark.parametrize(
    "endpoint", ["tcp://10.0.0.5:7101", "tcp://[::1]:7101", "tcp://0.0.0.0:1", "inproc://data"]
)
def test_numeric_addresses_need_no_lookup(names, endpoint) -> None:
    name = HostName(endpoint)
    assert not name.is_name
    assert name.endpoint == endpoint


def test_ipv4_addresses_are_tried_before_ipv6_addresses(names) -> None:
    names["node-1"] = ["fd00::1", "10.0.0.1"]
    name = HostName("tcp://node-1:7101")
    wait_until(lambda: name.endpoint is not None, "an answer")
    assert name.endpoint == "tcp://10.0.0.1:7101"
    name.try_next()
    assert name.endpoint == "tcp://[fd00::1]:7101"


def test_a_host_with_only_an_ipv6_address_is_found(names) -> None:
    names["node-6"] = ["fd00::6"]
    name = HostName("tcp://node-6:7101")
    wait_until(lambda: name.endpoint is not None, "an answer")
    assert name.endpoint == "tcp://[fd00::6]:7101"


def test_a_name_server_that_does_not_answer_blocks_no_caller(names) -> None:
    names["node-3"] = silent = threading.Event()
    name = HostName("tcp://node-3:7101")
    assert name.endpoint is None
    name.look_up()
    silent.set()
    wait_until(lambda: name.problem is not None, "an answer")
    assert name.problem == "The name node-3 leads to no address: Name or service not known."


def test_a_host_keeps_its_old_address_until_a_new_one_is_found(names) -> None:
    heard = threading.Event()
    names["node-1"] = ["10.0.0.1"]
    name = HostName("tcp://node-1:7101", on_resolved=heard.set)
    assert heard.wait(WAIT_MAX_S)
    names["node-1"] = []
    name.look_up()
    wait_until(lambda: name.problem is not None, "a refusal")
    assert name.endpoint == "tcp://10.0.0.1:7101"
    names["node-1"] = ["10.0.0.2"]
    name.look_up()
    wait_until(lambda: name.endpoint == "tcp://10.0.0.2:7101", "the new address")
