"""Reads when certificates expire, which Python's `ssl` does not offer."""

from __future__ import annotations

from pathlib import Path


def expiry_of(file: str) -> float | None:
    """Return the earliest expiry in a chain of certificates, in seconds since 1970; None if the
    file has none that can be read."""
    from cryptography import x509  # a gateway without TLS does without its memory

    try:
        chain = x509.load_pem_x509_certificates(Path(file).read_bytes())
    except OSError, ValueError, x509.InvalidVersion:
        return None
    return min(certificate.not_valid_after_utc for certificate in chain).timestamp()
