"""Answers the HTTP probes of `--health`."""

from __future__ import annotations

import json
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Final

import click

from aegis_cluster.cli.app import CommandFailed

REQUEST_S: Final = 5.0
_PORTS: Final = range(1, 65_536)


def probe_address(
    _context: click.Context, _option: click.Parameter, text: str | None
) -> tuple[str, int] | None:
    if text is None:
        return None
    host, _, port = text.rpartition(":")
    if not (port.isdecimal() and len(port) < 6 and int(port) in _PORTS):
        raise click.BadParameter(f"{text!r} is not like 8080 or 0.0.0.0:8080.")
    return host.strip("[]") or "127.0.0.1", int(port)


@contextmanager
def serving_probes(address: tuple[str, int], problems: Callable[[], list[str]]) -> Iterator[None]:
    """Answer every GET in other threads until the block ends.

    problems: the reasons for 503.
    """

    class Answer(BaseHTTPRequestHandler):
        timeout = REQUEST_S

        def do_GET(self) -> None:
            reasons = problems()
            body = json.dumps({"healthy": not reasons, "reasons": reasons}).encode()
            self.send_response(HTTPStatus.SERVICE_UNAVAILABLE if reasons else HTTPStatus.OK)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def handle(self) -> None:
            with suppress(OSError):  # the probe has given up
                super().handle()

        def log_message(self, *_: object) -> None:
            """Log nothing."""

    class Server(socketserver.ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        allow_reuse_address = daemon_threads = True

    try:
        server = Server(address, Answer)
    except OSError as error:
        where = f"{address[0]}:{address[1]}"
        raise CommandFailed(f"Probes cannot be answered at {where}: {error.strerror}.") from error
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
