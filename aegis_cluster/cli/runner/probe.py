"""Answers the HTTP probes of `--health`."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http import HTTPStatus
from typing import Final

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.host.loop_thread import LoopThread
from aegis_cluster.network.probes import start_probe_server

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
    """Answer every GET in another thread until the block ends.

    problems: the reasons for 503.
    """

    def answer(method: str, _path: str) -> tuple[HTTPStatus, object]:
        if method != "GET":
            return HTTPStatus.NOT_IMPLEMENTED, {}
        reasons = problems()
        status = HTTPStatus.SERVICE_UNAVAILABLE if reasons else HTTPStatus.OK
        return status, {"healthy": not reasons, "reasons": reasons}

    with ExitStack() as stack:
        listener = stack.enter_context(_listen(*address))
        thread = LoopThread(name="aegis-probes")
        stack.callback(thread.stop)
        starting = start_probe_server(answer, sock=listener)
        server = asyncio.run_coroutine_threadsafe(starting, thread.loop).result()
        stack.callback(thread.loop.call_soon_threadsafe, server.close)
        yield


def _listen(host: str, port: int) -> socket.socket:
    """Open the listening socket. Unlike with asyncio's own, `::` also accepts IPv4."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    is_dual = family == socket.AF_INET6 and socket.has_dualstack_ipv6()
    try:
        return socket.create_server((host, port), family=family, dualstack_ipv6=is_dual)
    except OSError as error:
        reason = str(error.strerror).partition(" (while")[0]  # the rest repeats the address
        raise CommandFailed(f"Probes cannot be answered at {host}:{port}: {reason}.") from error
