"""Each outgoing TLS connection verifies what its options say, as the server's own client does."""

import asyncio
import ipaddress
import shutil
import socket
import ssl
import tempfile
import threading
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import aegis_cluster
from aegis_cluster import AegisError, ConfigError
from aegis_cluster.archives.object_store import ObjectStore
from aegis_cluster.cdc import MySQLSource, PostgresSource, PostgresTarget
from aegis_cluster.cdc.mysql.connection import Address
from aegis_cluster.migration.kafka_source import KafkaSource
from aegis_cluster.migration.schemas import _HttpRegistry
from aegis_cluster.schemas import registering
from aegis_cluster.stream.views.dialects.source_query import session_at
from aegis_cluster.testing.postgres_server import postgres
from chaos.servers.mariadb_server import mariadb
from tests.gateway_nodes import gateway_nodes
from tests.needs import needs_mariadb, needs_postgres

pytestmark = pytest.mark.slow
AUTHORITY, EXPIRY, NAME = FAULTS = "wrong authority", "expired", "wrong host name"


def certify(file, issuer=None, host="127.0.0.1", days=1):
    """Write a certificate and its key: that of an authority, or a server's from one."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, file.stem)])
    signer_name, signer = issuer or (subject, key)
    now = datetime.now(UTC)
    period = now - timedelta(9), now + timedelta(days)
    builder = x509.CertificateBuilder(signer_name, subject, key.public_key(), 1, *period)
    is_authority = issuer is None
    extensions = [
        (x509.BasicConstraints(is_authority, None), True),
        (x509.KeyUsage(True, *[False] * 4, is_authority, *[False] * 3), True),
        (x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False),
        (x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), False),
        (x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(host))]), False),
    ]
    for extension in extensions:
        builder = builder.add_extension(*extension)
    pem = serialization.Encoding.PEM
    file.write_bytes(builder.sign(signer, hashes.SHA256()).public_bytes(pem))
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    file.with_suffix(".key").write_bytes(secret)
    return subject, key


@pytest.fixture(scope="module")
def files():
    """A directory that the users of database servers may read."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)
        ours, other = certify(directory / "ca.pem"), certify(directory / "other.pem")
        certify(directory / "right.pem", ours)
        certify(directory / f"{AUTHORITY}.pem", other)
        certify(directory / f"{EXPIRY}.pem", ours, days=-1)
        certify(directory / f"{NAME}.pem", ours, host="127.0.0.2")
        yield directory


# ---- servers, each of which yields its address


class Empty(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(404, explain="NoSuchKey")

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_error(404, explain="NoSuchKey")

    def log_message(self, *_):
        pass


@contextmanager
def https(certificate):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, certificate.with_suffix(".key"))
    with ThreadingHTTPServer(("127.0.0.1", 0), Empty) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"https://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@contextmanager
def mysql(certificate):
    with mariadb(ssl_cert=str(certificate), ssl_key=str(certificate.with_suffix(".key"))) as server:
        yield server.url


@contextmanager
def postgresql(certificate):
    with closing(socket.create_server(("127.0.0.1", 0))) as free:
        port = free.getsockname()[1]
    with postgres() as server:
        for suffix, name in ((".pem", "server.crt"), (".key", "server.key")):
            copy = Path(shutil.copy(certificate.with_suffix(suffix), server.directory / name))
            copy.chmod(0o600)
            shutil.chown(copy, server.directory.stat().st_uid)
        server.stop()
        server._settings |= {"ssl": "on", "listen_addresses": "127.0.0.1", "port": str(port)}
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PGPORT", str(port))
            server.start()
        yield f"postgresql://postgres@127.0.0.1:{port}/postgres"


@contextmanager
def kafka(certificate):
    tls = f'certificate = "{certificate}"\nkey = "{certificate.with_suffix(".key")}"\n'
    lines = 'kafka = "{address}"\n[node.tls]\n' + tls
    with tempfile.TemporaryDirectory() as name, gateway_nodes(Path(name), lines) as nodes:
        yield nodes.addresses[0]


@pytest.fixture(scope="module")
def address_of(files):
    with ExitStack() as running:
        yield cache(lambda server, fault: running.enter_context(server(files / f"{fault}.pem")))


# ---- clients


def capture(url):
    source = (MySQLSource if url.startswith("mysql") else PostgresSource)(url)
    next(source.check(lambda _: None))


def view(url):
    with session_at(url):
        pass


def target(url):
    with closing(PostgresTarget(url)) as database:
        database.open()


def backup(_):
    ObjectStore("s3://bucket").read("file")


def registry(url):
    registering._post(url, "subject", "{}", 60)


def imported_registry(url):
    _HttpRegistry(url, {})._get("/config", missing={})


def source_at(url):
    address, _, query = url.partition("?")
    return KafkaSource(address, {"security.protocol": "SSL", **dict(parse_qsl(query, True))})


def imported_topics(url):
    asyncio.run(source_at(url).topics())


def imported_quotas(url):
    asyncio.run(source_at(url).quotas())


KAFKA = {
    "ssl.truststore.location={ca}": FAULTS,
    "ssl.ca.location={ca}&ssl.endpoint.identification.algorithm=": [AUTHORITY, EXPIRY],
}
MYSQL = {
    "ssl_mode=REQUIRED": [],
    "ssl_ca={ca}": [AUTHORITY, EXPIRY],
    "ssl-mode=verify_identity&ssl-ca={ca}": FAULTS,
    "ssl_ca={ca}&ssl_verify_server_cert=true": FAULTS,
}
POSTGRES = {
    "sslmode=require": [],
    "sslmode=require&sslrootcert={ca}": [AUTHORITY, EXPIRY],
    "sslmode=verify-ca&sslrootcert={ca}": [AUTHORITY, EXPIRY],
    "sslmode=verify-full&sslrootcert={ca}": FAULTS,
}
CONNECTIONS = [
    *(
        pytest.param(mysql, client, *case, marks=needs_mariadb)
        for client in (capture, view)
        for case in MYSQL.items()
    ),
    *(
        pytest.param(postgresql, client, *case, marks=needs_postgres())
        for client in (capture, view, target)
        for case in POSTGRES.items()
    ),
    *(
        pytest.param(kafka, client, *case, marks=pytest.mark.processes)
        for client in (imported_topics, imported_quotas)
        for case in KAFKA.items()
    ),
    (https, imported_registry, "SSL_CERT_FILE", FAULTS),
    (https, backup, "AWS_CA_BUNDLE", FAULTS),
    (https, backup, "SSL_CERT_FILE", FAULTS),
    (https, registry, "SSL_CERT_FILE", FAULTS),
]


@pytest.mark.parametrize("fault", ["right", *FAULTS])
@pytest.mark.parametrize(("server", "client", "option", "refused"), CONNECTIONS)
def test_a_trust_option_is_enforced(
    server, client, option, refused, fault, address_of, files, monkeypatch
):
    url = address_of(server, fault)
    environment = {
        "SSL_CERT_FILE": files / "other.pem",  # an option replaces the system's authorities
        "AWS_ENDPOINT_URL": url,
        "AWS_ACCESS_KEY_ID": "key",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "NO_PROXY": "*",
    }
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
    if server is https:
        environment[option] = files / "ca.pem"
    else:
        url += "?" + option.format(ca=files / "ca.pem")
    for name, value in environment.items():
        monkeypatch.setenv(name, str(value))
    if fault in refused:
        with pytest.raises(AegisError, match=r"(?i)certificate"):
            client(url)
    else:
        client(url)


def test_the_table_has_every_module_that_opens_such_a_connection():
    package = Path(aegis_cluster.__file__).parent
    calls = "HTTPSConnection", "urlopen(", "from_url", "driver().connect", "driver.connect", "httpx"
    calls += "admin.AdminClient", "AIOKafkaClient("
    modules = {
        file.relative_to(package).as_posix()
        for file in package.rglob("*.py")
        if any(call in file.read_text() for call in calls)
    }
    assert modules == {
        "archives/object_store.py",
        "cdc/mysql/connection.py",
        "databases/postgres.py",
        "migration/kafka_source.py",
        "migration/raw_requests.py",
        "migration/schemas.py",
        "schemas/registering.py",
    }


@needs_mariadb
def test_mysql_does_not_log_in_without_tls(files):
    with mariadb(skip_ssl="1") as server, pytest.raises(AegisError, match="offers no TLS"):
        capture(f"{server.url}?ssl_ca={files / 'ca.pem'}")


@pytest.mark.parametrize(
    "query",
    ["ssl_ca=", "ssl_mode=VERIFY_CA", "ssl_mode=maybe", "ssl_mode=REQUIRED&ssl_ca=a", "ssl_key=a"],
)
def test_mysql_options_that_would_verify_nothing_are_refused(query):
    with pytest.raises(ConfigError, match="ssl_"):
        Address.parse(f"mysql://127.0.0.1/shop?{query}")
