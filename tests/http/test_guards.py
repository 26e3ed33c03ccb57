"""Requests that no route should see."""

from __future__ import annotations

import asyncio
import json
import socket

import pytest

from aegis_cluster.http import guards, responses
from aegis_cluster.http.guards import refused
from tests.http.in_process_gateway import doors

LOCAL = {"host": "127.0.0.1:8081"}


@pytest.mark.parametrize(
    ("method", "headers", "is_accepted"),
    [
        ("POST", LOCAL, True),
        ("GET", {"host": "localhost:8081"}, True),
        ("GET", {"host": "[::1]:8081"}, True),
        ("GET", {"host": "LOCALHOST"}, True),
        ("GET", {"host": "evil.example:8081"}, False),
        ("GET", {"host": "127.0.0.1.evil.example"}, False),
        ("GET", {}, False),
        ("POST", {**LOCAL, "origin": "http://127.0.0.1:8081"}, True),
        ("POST", {**LOCAL, "origin": "http://127.0.0.1:3000"}, False),
        ("POST", {**LOCAL, "origin": "https://evil.example"}, False),
        ("POST", {**LOCAL, "origin": "null"}, False),
        ("DELETE", {**LOCAL, "sec-fetch-site": "cross-site"}, False),
        ("PUT", {**LOCAL, "sec-fetch-site": "same-origin"}, True),
        ("GET", {**LOCAL, "origin": "https://evil.example"}, True),
    ],
)
def test_a_door_on_this_machine_is_not_for_pages_of_others(method, headers, is_accepted):
    assert (refused(method, headers, is_local=True) is None) == is_accepted


def test_a_door_on_a_network_has_any_name():
    assert refused("GET", {"host": "registry.example"}, is_local=False) is None
    origin = {"host": "registry.example", "origin": "https://evil.example"}
    assert refused("POST", origin, is_local=False) is not None


@pytest.mark.parametrize(
    ("host", "has_users", "is_accepted"),
    [
        ("evil.example:8081", False, False),
        ("registry.example:8081", True, True),
        ("10.0.0.1:8081", False, True),
        ("node-1:8081", False, True),
    ],
)
def test_a_page_cannot_change_an_open_door_under_its_own_name(host, has_users, is_accepted):
    page = {"host": host, "origin": f"http://{host}"}
    assert (refused("DELETE", page, is_local=False, has_users=has_users) is None) == is_accepted
    assert refused("DELETE", {"host": host}, is_local=False) is None, "programs name no origin"


def answer(address: str, request: bytes) -> tuple[int, str]:
    """Send bytes, and return the status and body of the answer."""
    host, port = address.removeprefix("http://").split(":")
    with socket.create_connection((host, int(port)), timeout=60) as client:
        client.sendall(request)
        found = b"".join(iter(lambda: client.recv(65536), b""))
    head, _, body = found.partition(b"\r\n\r\n")
    return int(head.split()[1]), body.decode()


def request(method: str, path: str, body: bytes = b"", *headers: str) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", "Host: 127.0.0.1", "Connection: close", *headers]
    return "\r\n".join([*lines, f"Content-Length: {len(body)}", "", ""]).encode() + body


def test_bad_requests_get_an_answer(tmp_path, monkeypatch):
    monkeypatch.setattr(guards, "BODY_BYTES_MAX", 10_000)
    monkeypatch.setattr(responses, "STRUCTURE_BYTES_MAX", 5_000)
    big = json.dumps({"schema": "x" * 20_000}).encode()
    cases = [
        (request("GET", "/subjects"), 200, "[]"),
        (request("GET", "/subjects/"), 200, "[]"),
        (request("GET", "/associations/resources/-/t?resourceType=topic"), 404, "error_code"),
        (request("PATCH", "/subjects"), 405, "error_code"),
        (request("POST", "/subjects/s/versions", b"{"), 422, "42201"),
        (request("POST", "/subjects/s/versions", b"[]"), 422, "42201"),
        (request("POST", "/subjects/s/versions", b"\xff"), 422, "42201"),
        (request("POST", "/subjects/s/versions", b"{}"), 422, "42201"),
        (request("POST", "/subjects/s/versions", b"[" * 9_000), 422, "42201"),
        (
            request("POST", "/subjects/s/versions", b'{"schema": "{}", "references": 1}'),
            422,
            "42201",
        ),
        (request("POST", "/subjects/s%00/versions", b'{"schema": "{}"}'), 422, "42208"),
        (request("POST", "/subjects/s", b'{"a":[' + b"[]," * 2_000 + b"1]}"), 422, "its strings"),
        (request("POST", "/subjects/s/versions", big), 413, "too large"),
        (request("GET", "/subjects", b"", "Origin: https://evil.example"), 200, "[]"),
        (request("PUT", "/config", b'{"compatibility": "NONE"}', "Origin: null"), 403, "origin"),
        (request("GET", "/subjects/%3Cscript%3E/versions"), 404, "<script>"),
    ]

    async def run() -> None:
        async with doors(tmp_path) as (_, (address,)):
            for sent, status, text in cases:
                found = await asyncio.to_thread(answer, address, sent)
                assert (found[0], text in found[1]) == (status, True), (sent[:80], found)

    asyncio.run(run())
