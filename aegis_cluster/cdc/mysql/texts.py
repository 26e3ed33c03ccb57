"""Decodes Unicode of MySQL and MariaDB, so that the log and queries give equal texts.

The servers accept some texts that are not Unicode, such as a lone surrogate. A query returns those
in the form of UTF-8, and the change feed keeps these bytes, as it does for SQLite
(`surrogateescape`).
"""

from __future__ import annotations

import codecs
import struct
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

LENIENT_UTF8: Final = "aegis_utf_8"
"""The name of a codec that is UTF-8 and keeps invalid bytes. PyMySQL has no option for that."""
_SEVEN_BITS: Final = bytes(range(128)) + b"?" * 128


def _utf8(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def _as_queried(text: str) -> str:
    return _utf8(text.encode("utf-8", "surrogatepass"))


def _wide(codec: str) -> Callable[[bytes], str]:
    return lambda data: _as_queried(data.decode(codec, "surrogatepass"))


def _ucs2(data: bytes) -> str:
    """Unlike UTF-16, this does not join two surrogates."""
    return _as_queried("".join(map(chr, struct.unpack(f">{len(data) // 2}H", data))))


UNICODE: Final[dict[str, Callable[[bytes], str]]] = {
    "utf8": _utf8, "utf8mb3": _utf8, "utf8mb4": _utf8, "ucs2": _ucs2,
    "utf16": _wide("utf-16-be"), "utf16le": _wide("utf-16-le"), "utf32": _wide("utf-32-be"),
    "ascii": lambda data: data.translate(_SEVEN_BITS).decode(),
}  # fmt: skip
"""The decoders of the log's texts, by the server's name of their character set."""


def _decode(data: ReadableBuffer, _errors: str = "strict") -> tuple[str, int]:
    return codecs.utf_8_decode(data, "surrogateescape", True)


_CODEC: Final = codecs.CodecInfo(codecs.utf_8_encode, _decode, name=LENIENT_UTF8)
codecs.register({LENIENT_UTF8: _CODEC}.get)
