"""The expiry of certificates is what `cryptography` has written."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519

from aegis_cluster.security.certificate_dates import expiry_of


def certificate(expiry: datetime) -> bytes:
    key = ed25519.Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=node")
    start = datetime(1990, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, start, expiry)
    return builder.sign(key, None).public_bytes(serialization.Encoding.PEM)


@pytest.mark.parametrize("years", [[1999], [2049], [2050], [2060, 2030, 2040]])
def test_a_chain_expires_with_its_first_certificate_to_expire(tmp_path, years):
    dates = [datetime(year, 2, 3, 4, 5, 6, tzinfo=UTC) for year in years]
    (tmp_path / "chain.pem").write_bytes(b"".join(map(certificate, dates)))
    assert expiry_of(str(tmp_path / "chain.pem")) == min(dates).timestamp()


def test_a_missing_or_broken_file_has_no_expiry(tmp_path):
    file = tmp_path / "chain.pem"
    assert expiry_of(str(file)) is None
    for text in (b"", b"-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----"):
        file.write_bytes(text)
        assert expiry_of(str(file)) is None
