"""An object store that delays each request: a proxy for a real one, or a bucket in memory.

It has a process of its own, so that it never waits for the measured client's interpreter lock.
"""

from __future__ import annotations

import contextlib
import re
import socket
import subprocess
import sys
import time
from http.server import BaseHTTPRequestHandler
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread
from typing import TYPE_CHECKING, Final, Self
from urllib.parse import parse_qsl, urlsplit

if TYPE_CHECKING:
    from collections.abc import Iterator

DELAY_S: Final = 0.03
_FOLDER: Final = "<CommonPrefixes><Prefix>{}/</Prefix></CommonPrefixes>"
_ENTRY: Final = (
    "<Contents><Key>{}</Key><Size>{}</Size>"
    "<LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
)


class SlowStore:
    """Runs within a `with` block.

    target: the port of the real store; 0 for the bucket in memory.
    """

    def __init__(self, target: int) -> None:
        self._target = target

    def __enter__(self) -> Self:
        command = [sys.executable, "-I", __file__, str(self._target)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.port = self._read_number()
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()

    def count_ranges(self) -> int:
        """Return the number of requests for ranges that the proxy has passed on."""
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()
        return self._read_number()

    def _read_number(self) -> int:
        assert self._process.stdout is not None
        return int(self._process.stdout.readline())


class _Server(ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, target: int) -> None:
        super().__init__(("127.0.0.1", 0), _Proxy if target else _Bucket)
        self.target = target
        self.ranges = 0
        self.objects: dict[str, bytes] = {}


class _Bucket(BaseHTTPRequestHandler):
    """Checks and hashes nothing, so that it leaves the cores to the nodes, as a remote one does."""

    server: _Server
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_PUT(self) -> None:
        self.server.objects[self._name] = self._body()
        self._answer(b"")

    def do_POST(self) -> None:
        names = re.findall("<Key>(.*?)</Key>", self._body().decode())
        for name in names:
            self.server.objects.pop(name, None)
        rows = "".join(f"<Deleted><Key>{name}</Key></Deleted>" for name in names)
        self._answer(f"<DeleteResult>{rows}</DeleteResult>".encode())

    def do_GET(self) -> None:
        if query := dict(parse_qsl(urlsplit(self.path).query)):
            self._list(query.get("prefix", ""), "delimiter" in query)
        elif (data := self.server.objects.get(self._name)) is None:
            self._answer(b"", 404)
        elif wanted := self.headers["Range"]:
            first, last = map(int, re.findall(r"\d+", wanted))
            part = memoryview(data)[first : last + 1]
            self._answer(part, 206, f"bytes {first}-{last}/{len(data)}")
        else:
            self._answer(data)

    def _list(self, prefix: str, as_folders: bool) -> None:
        found = sorted(it for it in [*self.server.objects.items()] if it[0].startswith(prefix))
        if as_folders:
            folders = {name.rpartition("/")[0] for name, _ in found}
            rows = [_FOLDER.format(folder) for folder in folders]
        else:
            rows = [_ENTRY.format(name, len(data)) for name, data in found]
        self._answer(f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode())

    @property
    def _name(self) -> str:
        return self.path.split("/", 2)[2]

    def _body(self) -> bytes:
        return self.rfile.read(int(self.headers["Content-Length"]))

    def _answer(self, body: bytes | memoryview, status: int = 200, part: str = "") -> None:
        time.sleep(DELAY_S)
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        if part:
            self.send_header("Content-Range", part)
        self.end_headers()
        self.wfile.write(body)


class _Proxy(BaseRequestHandler):
    server: _Server

    def handle(self) -> None:
        self._is_answered = True
        with contextlib.suppress(OSError), socket.socket() as store:
            store.connect(("127.0.0.1", self.server.target))
            for each in (store, self.request):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            Thread(target=self._pass_replies, args=(store,), daemon=True).start()
            for data in _received(self.request):
                if self._is_answered:
                    self._is_answered = False
                    self.server.ranges += b"\r\nrange:" in bytes(data[:2_000]).lower()
                    time.sleep(DELAY_S)
                store.sendall(data)

    def _pass_replies(self, store: socket.socket) -> None:
        with contextlib.suppress(OSError):
            for data in _received(store):
                self._is_answered = True
                self.request.sendall(data)
            self.request.shutdown(socket.SHUT_RDWR)


def _received(source: socket.socket) -> Iterator[memoryview]:
    buffer = memoryview(bytearray(1 << 20))
    while size := source.recv_into(buffer):
        yield buffer[:size]


def _serve(target: int) -> None:
    """Print the port, and then the count for each line of the input."""
    with _Server(target) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        print(server.server_address[1], flush=True)
        for _ in sys.stdin:
            print(server.ranges, flush=True)


if __name__ == "__main__":
    _serve(int(sys.argv[1]))
