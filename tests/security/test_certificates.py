"""A gateway takes new certificates while it runs, but never bad ones."""

from __future__ import annotations

import asyncio
import logging
import ssl
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from aegis_cluster.errors import ConfigError
from aegis_cluster.security import certificates
from aegis_cluster.security.certificates import ReloadingTlsContext, TlsFiles
from tests.waiting import WAIT_MAX_S
from tools.benchmarks.certificates import certify


@pytest.fixture
def pairs(tmp_path):
    """Three certificates with their keys. The link `live` leads to the folder of the first."""
    for name in "abc":
        (tmp_path / name).mkdir()
    (tmp_path / "live").symlink_to("a")
    return [certify(tmp_path / name) for name in "abc"]


def live(tmp_path, clients=""):
    folder = tmp_path / "live"
    return ReloadingTlsContext(
        TlsFiles(str(folder / "node.pem"), str(folder / "node.key"), clients)
    )


def swap(tmp_path, name):
    (tmp_path / "next").symlink_to(name)
    (tmp_path / "next").rename(tmp_path / "live")


def settle(server):
    server.reload_if_changed()
    server.reload_if_changed()


def connects(server, trusted, client_pair=None):
    client = ssl.create_default_context(cadata=trusted)
    if client_pair:
        client.load_cert_chain(*client_pair)
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(back, there, False, "127.0.0.1"), server.wrap_bio(there, back, True)
    for end in ends * 3:
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLError:
            return False
    return True


def test_a_link_is_swapped_under_a_server_whose_connections_go_on(tmp_path, pairs, monkeypatch):
    monkeypatch.setattr(certificates, "LOOK_S", 0.005)
    context = live(tmp_path)

    async def echo(reader, writer):
        with closing(writer):
            writer.write(await reader.readline())

    async def run():
        async with await asyncio.start_server(echo, "127.0.0.1", 0, ssl=context) as server:

            def connect(pair):
                trusting = ssl.create_default_context(cafile=pair[0])
                return asyncio.open_connection(*server.sockets[0].getsockname(), ssl=trusting)

            renewing = asyncio.create_task(context.keep_renewed())
            earlier = await connect(pairs[0])
            swap(tmp_path, "b")
            while not connects(context, pairs[1][0].read_text()):  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            for reader, writer in (earlier, await connect(pairs[1])):
                with closing(writer):
                    writer.write(b"hello\n")
                    assert await reader.read() == b"hello\n"
            renewing.cancel()

    asyncio.run(asyncio.wait_for(run(), WAIT_MAX_S))


@pytest.mark.parametrize("fault", ["key", "half", "chain", "first line", "empty", "missing"])
def test_bad_files_are_logged_once_and_the_earlier_ones_stay(tmp_path, pairs, fault, caplog):
    server, (certificate, key) = live(tmp_path), pairs[0]
    old, new = certificate.read_text(), pairs[1][0].read_text()
    texts = {"half": new[:200], "chain": new + old[:200], "first line": new + old[:9], "empty": ""}
    certificate.write_text(texts.get(fault, new))
    if fault != "key":
        key.write_text(pairs[1][1].read_text())
    if fault == "missing":
        certificate.unlink()
    settle(server)
    settle(server)
    assert connects(server, old)
    (warning,) = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert "node.pem" in warning.message
    assert "stay in use" in warning.message

    certificate.write_text(new)
    key.write_text(pairs[1][1].read_text())
    server.reload_if_changed()
    assert connects(server, old), "more may still be written"
    server.reload_if_changed()
    assert connects(server, new)
    assert not connects(server, old)


def test_the_authorities_of_clients_are_renewed_too(tmp_path, pairs):
    authorities, trusted = tmp_path / "clients.pem", pairs[0][0].read_text()
    with pytest.raises(ConfigError, match="The authorities"):
        live(tmp_path, str(authorities))
    authorities.write_text(pairs[1][0].read_text())
    server = live(tmp_path, str(authorities))

    def accepted():
        settle(server)
        return [connects(server, trusted, pair) for pair in (None, pairs[1], pairs[2])]

    assert accepted() == [False, True, False]
    authorities.write_text("")
    assert accepted() == [False, True, False]
    authorities.write_text(pairs[2][0].read_text())
    assert accepted() == [False, False, True]


def expire(certificate, key):
    """Sign the certificate again, for a day long ago."""
    old = x509.load_pem_x509_certificate(certificate.read_bytes())
    day = datetime(2020, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), 1, day, day + timedelta(1), [*old.extensions]
    )
    signed = builder.sign(load_pem_private_key(key.read_bytes(), None), SHA256())
    certificate.write_bytes(signed.public_bytes(Encoding.PEM))


@pytest.mark.parametrize("is_mutual", [False, True])
def test_an_expired_certificate_replaces_no_other_and_is_logged_at_a_start(
    tmp_path, pairs, is_mutual, caplog
):
    clients = str(pairs[2][0]) if is_mutual else ""
    server = live(tmp_path, clients)
    assert not caplog.records
    expire(*pairs[1])
    swap(tmp_path, "b")
    settle(server)
    assert connects(server, pairs[0][0].read_text(), pairs[2])
    assert "has expired. The earlier files stay in use." in caplog.text
    live(tmp_path, clients)
    assert "has expired. Clients refuse it" in caplog.text
