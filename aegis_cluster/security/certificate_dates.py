"""Reads when certificates expire, which Python's `ssl` does not offer (RFC 5280, 4.1)."""

from __future__ import annotations

import base64
import re
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

_PEM: Final = re.compile(rb"-----BEGIN CERTIFICATE-----(.+?)-----END CERTIFICATE-----", re.DOTALL)
_VERSION_TAG: Final = 0xA0
_UTC_TIME_TAG: Final = 0x17


def expiry_of(file: str) -> float | None:
    """Return the earliest expiry in a chain of certificates, in seconds since 1970; None if the
    file has none that can be read."""
    try:
        chain = _PEM.findall(Path(file).read_bytes())
        return min(_not_after(base64.b64decode(text)) for text in chain)
    except (OSError, ValueError, IndexError):
        return None


def _not_after(der: bytes) -> float:
    certificate = _elements(der)[0][1]
    signed = _elements(certificate)[0][1]
    fields = [content for tag, content in _elements(signed) if tag != _VERSION_TAG]
    validity = fields[3]  # after the serial number, the algorithm and the issuer
    tag, text = _elements(validity)[1]
    if tag == _UTC_TIME_TAG:
        text = (b"20" if text < b"50" else b"19") + text
    return datetime.strptime(text.decode(), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp()


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Split DER into the tag and the content of each element."""
    elements = []
    while der:
        length = der[1]
        start = 2
        if length & 0x80:  # the length has this many bytes
            start += length & 0x7F
            length = int.from_bytes(der[2:start])
        elements.append((der[0], der[start : start + length]))
        der = der[start + length :]
    return elements
