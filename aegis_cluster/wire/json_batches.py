"""Reads many JSON texts in one pass, whole or only some fields of each.

The rule it protects: it never judges a text. Unless reading each one whole would certainly succeed
with the same values, it gives up, and the caller reads them one by one.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final, TypedDict

import msgspec

from aegis_cluster import limits
from aegis_cluster.wire.exact_json import READ_STORED, keeps_digits

_BETWEEN: Final = b"\0"
"""No JSON has this byte."""
_ONE_BRACKET: Final = bytes.maketrans(b"{", b"[")
_OTHER_BYTES: Final = bytes(set(range(256)) - set(b"[{" + _BETWEEN))


def read_all(texts: Sequence[bytes], fields: frozenset[str] | None = None) -> list[Any] | None:
    """Return the values, or None. fields: objects that have all of these may lack their others."""
    joined = _BETWEEN.join(texts)
    # What msgspec skips, it checks neither for UTF-8 nor for numbers that Python would refuse.
    if fields is None or keeps_digits() or max(map(len, texts)) > sys.get_int_max_str_digits():
        read = READ_STORED.get()
    else:
        read = _reader_of(fields)
    try:
        if fields is not None and not joined.isascii():
            joined.decode()
        values = list(map(read, texts))
    except (ValueError, RecursionError):
        return None
    return values if _are_shallow(joined, values) else None


@lru_cache(256)
def _reader_of(fields: frozenset[str]) -> Callable[[bytes], Any]:
    make: Any = TypedDict
    return msgspec.json.Decoder(make("Fields", dict.fromkeys(sorted(fields), Any))).decode


def _are_shallow(joined: bytes, values: list[Any]) -> bool:
    """Whether no text has enough brackets to be nested too deep."""
    most = limits.PAYLOAD_DEPTH_MAX
    if b"[" not in joined and set(map(type, values)) == {dict}:
        braces = len(joined) - len(joined.replace(b"{", b""))  # four times as fast as `count`
        if braces - len(values) < most:
            return True
    return b"[" * (most + 1) not in joined.translate(_ONE_BRACKET, _OTHER_BYTES)
