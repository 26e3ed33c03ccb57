"""Turns PostgreSQL's texts into JSON: one value, or a column of many rows at once.

For most types JSON is the same text, perhaps in quotes. A *writer* returns None for a value that it
cannot write, such as an infinity. No text has a zero byte, so zeros separate those of a column.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from operator import itemgetter
from typing import Any, Final

import msgspec

Writer = Callable[[bytes], "bytes | None"]
Fragments = list["bytes | list[bytes]"]
"""The parts of one text for each row: bytes that all rows share, or a list with those of each."""

to_json: Final = msgspec.json.Encoder().encode
"""Encodes texts. It writes the same bytes as `json.dumps`, in a third of the time."""


def write_text(value: bytes) -> bytes:
    return to_json(value.decode())


def as_is(value: bytes) -> bytes:
    return value


def _quoted(value: bytes) -> bytes:
    return b'"' + value + b'"'


def _boolean(value: bytes) -> bytes:
    return b"true" if value == b"t" else b"false"


def _float(value: bytes) -> bytes | None:
    if 46 in value or 101 in value:  # a point or an exponent
        return value
    return value + b".0" if value.lstrip(b"-").isdigit() else None


def _bytes(value: bytes) -> bytes | None:
    if not value.startswith(b"\\x"):
        return None
    return b'"' + base64.b64encode(bytes.fromhex(value[2:].decode())) + b'"'


def _date(value: bytes) -> bytes | None:
    return b'"' + value + b'"' if len(value) == 10 and value[4] == 45 else None


def _timestamp(value: bytes) -> bytes | None:
    if not 19 <= len(value) <= 26 or value[4] != 45 or value.endswith(b"C"):
        return None
    return b'"' + value[:10] + b"T" + _microseconds(value[11:]) + b'"'


def _timestamptz(value: bytes) -> bytes | None:
    if not 22 <= len(value) <= 29 or value[4] != 45 or not value.endswith(b"+00"):
        return None
    return b'"' + value[:10] + b"T" + _microseconds(value[11:-3]) + b'+00:00"'


def _microseconds(value: bytes) -> bytes:
    """Return a time without a fraction or with six digits, as `isoformat` writes it."""
    return value if len(value) == 8 else value.ljust(15, b"0")


def _number(value: bytes) -> bytes | None:
    """Write an exact number. Numbers below 1e-6 are left to `Decimal`, which writes them with an
    exponent."""
    return None if value.startswith((b"0.000000", b"-0.000000")) else b'"' + value + b'"'


WRITERS: Final[dict[int, tuple[Callable[[bytes], bytes | None], str | None]]] = {
    # For each type: the writer, and the tag for decoding (see `values`).
    16: (_boolean, None),
    17: (_bytes, "bytes"),
    20: (as_is, None),
    21: (as_is, None),
    23: (as_is, None),
    26: (as_is, None),
    114: (write_text, "json"),
    700: (_float, None),
    701: (_float, None),
    1082: (_date, "date"),
    1114: (_timestamp, "timestamp"),
    1184: (_timestamptz, "timestamptz"),
    1700: (_number, "decimal"),
    2950: (_quoted, "uuid"),
    3802: (write_text, "json"),
    **dict.fromkeys((18, 19, 25, 1042, 1043), (write_text, None)),
}


def write_column(write: Writer, values: list[Any], failed: set[int]) -> Fragments:
    """Return what `write` gives for each value, and null for None.

    failed: gets the indexes of the values that it cannot write.

    Raises `UnicodeDecodeError`.
    """
    try:
        joined = b"\0".join(values)
    except TypeError:  # some are null, or were not sent
        present = [value for value in values if type(value) is bytes]
        each = rows_of(write_column(write, present, set())) if present else iter(())
        written: list[Any] = [
            b"null" if value is None else type(value) is bytes and next(each) for value in values
        ]
    else:
        if fragments := _all_alike(write, values, joined):
            return fragments
        written = list(map(write, values))
    if not all(written):
        failed.update(index for index, value in enumerate(written) if not value)
        written = [value or b"" for value in written]
    return [written]


def _all_alike(write: Writer, values: list[bytes], joined: bytes) -> Fragments | None:
    """Write a column without a call for each value, if none of them is special."""
    if write is as_is:
        return [values]
    if write is write_text:  # JSON has six bytes for each zero; any more are escapes
        is_plain = len(write_text(joined)) == len(joined) + 5 * (len(values) - 1) + 2
        return [b'"', values, b'"'] if is_plain else None
    if write is _quoted or (write is _number and b"0.000000" not in joined):
        return [b'"', values, b'"']
    if write is _timestamp:
        return _timestamps(joined, b'"')
    if write is _timestamptz and (joined + b"\0").count(b"+00\0") == len(values):
        return _timestamps(joined.replace(b"+00", b""), b'+00:00"')
    return None


def _timestamps(joined: bytes, end: bytes) -> Fragments | None:
    values = joined.replace(b" ", b"T").split(b"\0")
    sizes = set(map(len, values))
    is_usual = min(sizes) >= 19 and max(sizes) <= 26 and b"C" not in joined
    if not is_usual or set(map(itemgetter(4), values)) != {45}:
        return None
    if sizes - {19, 26}:
        values = [value if len(value) == 19 else value.ljust(26, b"0") for value in values]
    return [b'"', values, end]


def rows_of(fragments: Fragments) -> Iterator[bytes]:
    """Join the fragments of each row."""
    parts: list[Iterable[bytes]] = []
    shared = b""
    for fragment in fragments:
        if isinstance(fragment, bytes):
            shared += fragment
        else:
            parts += (repeat(shared), fragment) if shared else (fragment,)
            shared = b""
    return map(b"".join, zip(*parts, repeat(shared), strict=False))
