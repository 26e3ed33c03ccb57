"""A real S3 server on 127.0.0.1: MinIO, as conda-forge builds it."""

from __future__ import annotations

import os
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from chaos.servers.minio_server import BUCKET as BUCKET
from chaos.servers.minio_server import MinioServer, environment_for
from tests.ports import free_ports


@contextmanager
def s3_server(directory):
    """Yield the environment of its clients. With it, they ask nobody else for credentials."""
    (port,) = free_ports(1)
    with MinioServer(directory, port):
        yield environment_for(port)


@contextmanager
def counting_proxy(environment, before):
    """Yield the environment of a proxy for reads. It calls `before` with the path of each request,
    and drops the request if that returns false."""
    port = int(environment["AWS_ENDPOINT_URL"].rpartition(":")[2])

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            if not before(self.path):
                return
            with closing(HTTPConnection("127.0.0.1", port)) as server, suppress(ConnectionError):
                server.request("GET", self.path, headers=dict(self.headers))
                reply = server.getresponse()
                self.send_response_only(reply.status)
                for header in reply.getheaders():
                    self.send_header(*header)
                self.end_headers()
                self.wfile.write(reply.read())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as proxy:
        Thread(target=proxy.serve_forever, args=(0.01,)).start()
        try:
            yield environment_for(proxy.server_port)
        finally:
            proxy.shutdown()


def use(monkeypatch, environment):
    """Make the server the only one that this process and its children know."""
    for name in list(os.environ):
        if name.startswith("AWS_") or name.upper().endswith("_PROXY"):
            monkeypatch.delenv(name)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
