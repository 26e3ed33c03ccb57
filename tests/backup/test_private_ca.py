"""An object store whose certificate is not trusted fails at once, and says what to set."""

import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from aegis_cluster.archives.object_store import ObjectStore
from aegis_cluster.errors import ConfigError, StorageFailed
from tools.benchmarks.certificates import certify

pytestmark = pytest.mark.slow


class Store(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.agents.append(self.headers["User-Agent"])
        self.send_error(404, explain="NoSuchKey")

    def handle(self):
        if not isinstance(self.connection, ssl.SSLSocket):
            self.connection.recv(65_536)
            self.wfile.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        else:
            super().handle()

    def log_message(self, *_):
        pass


@pytest.fixture
def server(request, tmp_path, monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), Store) as server:
        server.agents, (server.certificate, key) = [], certify(tmp_path)
        if getattr(request, "param", "TLS"):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(server.certificate, key)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
        for name, value in {
            "AWS_ENDPOINT_URL": f"https://127.0.0.1:{server.server_port}",
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "secret",
            "AWS_USER_AGENT": "mine",
            "NO_PROXY": "*",
        }.items():
            monkeypatch.setenv(name, value)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.mark.parametrize(
    ("server", "advice"), [("TLS", "set AWS_CA_BUNDLE"), ("", "needs http://")], indirect=["server"]
)
def test_a_handshake_that_cannot_succeed_is_not_retried(server, advice, caplog):
    with pytest.raises(StorageFailed, match=advice):
        ObjectStore("s3://bucket").read("file")
    assert "Retrying" not in caplog.text


@pytest.mark.parametrize("variable", ["AWS_CA_BUNDLE", "SSL_CERT_FILE"])
def test_a_named_certificate_is_trusted_and_other_settings_stay(server, variable, monkeypatch):
    monkeypatch.setenv(variable, str(server.certificate))
    assert ObjectStore("s3://bucket").read("file") is None
    assert server.agents == ["mine"]


@pytest.mark.parametrize("name", ["missing.pem", "node.key"])
def test_a_file_without_a_certificate_is_refused(server, name, monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / name))
    with pytest.raises(ConfigError, match=f"AWS_CA_BUNDLE names .*{name}"):
        ObjectStore("s3://bucket")
