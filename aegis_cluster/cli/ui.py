"""`aegis ui`: serve the dashboard on this machine, and open it."""

from __future__ import annotations

import html
import os
import socket
import sys
import tempfile
import threading
import webbrowser
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import cluster_command, json_option, until_stopped
from aegis_cluster.cli.output.terminal import note, write, write_json
from aegis_cluster.network.gateway_arguments import require_http_libraries

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine

HOST: Final = "127.0.0.1"
PORT: Final = 8080


@click.command()
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    help=f"The port at {HOST}; 0: any free one.  [default: {PORT}, or any if that is taken]",
)
@click.option("--no-browser", is_flag=True, help="Only print the link.")
@click.option(
    "--metrics",
    metavar="[HOST:]PORT",
    help=f"Also serve /metrics here, without authentication. The default host is {HOST}.",
)
@json_option
@cluster_command(with_json=False)
async def ui(
    engine: StreamingEngine, port: int | None, no_browser: bool, metrics: str | None, as_json: bool
) -> None:
    """Open the dashboard in a browser.

    It is served until Ctrl-C. Whoever on this machine has the printed link acts with the command's
    key. A running application has to share its directory, as `connect()` does.

    \b
    Examples:
      aegis ui
      aegis ui --bootstrap ./data --metrics 9100
      aegis ui --bootstrap tcp://10.0.0.5:7101 --port 9000 --no-browser
    """
    require_http_libraries()
    from aegis_cluster.http.ui.local import dashboard

    with (
        _for_metrics(metrics) as for_metrics,
        _listener(port) as listener,
        tempfile.TemporaryDirectory(prefix="aegis-ui-") as folder,
    ):
        async with dashboard(engine, listener, for_metrics) as link:
            if as_json:
                write_json({"link": link})
            else:
                write(link)
            sys.stdout.flush()
            note("The dashboard is served until Ctrl-C.")
            if not no_browser:
                _open(link, Path(folder))
            await until_stopped()


def _listener(port: int | None) -> socket.socket:
    try:
        return socket.create_server((HOST, PORT if port is None else port))
    except OSError as error:
        if port is None:
            return _listener(0)
        why = os.strerror(error.errno or 0)
        raise CommandFailed(f"Port {port} cannot be used: {why}. Give another --port.") from None


def _for_metrics(address: str | None) -> AbstractContextManager[socket.socket | None]:
    if address is None:
        return nullcontext()
    host, _, port = address.rpartition(":")
    if not port.isdecimal() or not 0 < int(port) <= 65_535:
        text = "give a port, or a host and a port, such as 0.0.0.0:9100."
        raise click.BadParameter(text, param_hint="--metrics")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host.strip("[]") or HOST, int(port)), family=family)
    except OSError as error:
        raise CommandFailed(f"--metrics {address} cannot be used: {error.strerror}.") from None


def _open(link: str, folder: Path) -> None:
    """By way of a file that only this user can read: all users see the arguments of a browser."""
    page = folder / "open.html"
    quoted = html.escape(link)
    page.write_text(
        f'<!doctype html><meta http-equiv="refresh" content="0;url={quoted}">'
        f'<title>Aegis Cluster</title><a href="{quoted}">Open the dashboard</a>\n',
        encoding="utf-8",
    )
    threading.Thread(target=webbrowser.open, args=(page.as_uri(),), daemon=True).start()
