"""Decodes JSON documents in MySQL's binary format. MariaDB stores documents as text.

A value is a byte for its type, followed by data. An object or array begins with its count and its
size. Then come an entry for each key (offset, length), an entry for each value (type, offset), and
the data at those offsets. Small numbers and literals are in the entry itself. Offsets are counted
from the byte after the type. They have two bytes in small documents and four in large ones.
"""

from __future__ import annotations

import json
import re
import struct
from base64 import encodebytes
from typing import Any, Final

from aegis_cluster.cdc.mysql.numbers import decimal_reader, text_at
from aegis_cluster.cdc.values import JsonText

_SMALL = (0, 2)
_OBJECTS = (0, 1)
_CONTAINERS: Final = range(4)
_LITERAL = 4
_DOUBLE = 11
_TEXT = 12
_OPAQUE = 15
_LITERALS: Final = ("null", "true", "false")
_NUMBERS: Final = {5: "<h", 6: "<H", 7: "<i", 8: "<I", 9: "<q", 10: "<Q"}
_IN_ENTRY: Final = {True: (4, 5, 6), False: (4, 5, 6, 7, 8)}
"""Types that fit into an entry, in small documents (True) and in large ones (False)."""
_TIME = 11
_DATE = 10
_MOMENTS = (7, 12)  # TIMESTAMP and DATETIME
_DECIMAL = 246


def document(data: bytes) -> JsonText:
    """Return a column's value as text."""
    return JsonText(_value(data[0], data[1:], 0) if data else "null")


def _value(kind: int, data: bytes, at: int) -> str:
    if kind in _CONTAINERS:
        return _container(kind, data[at : at + _size(kind, data, at)])
    if kind == _LITERAL:
        return _LITERALS[data[at]]
    if kind in _NUMBERS:
        return str(struct.unpack_from(_NUMBERS[kind], data, at)[0])
    if kind == _DOUBLE:
        return repr(struct.unpack_from("<d", data, at)[0])
    if kind == _TEXT:
        return _quoted(_sized(data, at).decode())
    if kind == _OPAQUE:
        return _opaque(data[at], _sized(data, at + 1))
    raise ValueError(f"a JSON document has a value of type {kind}")


def _size(kind: int, data: bytes, at: int) -> int:
    """Return the bytes of the object or array at this offset."""
    return int(struct.unpack_from("<2xH" if kind in _SMALL else "<4xI", data, at)[0])


def _container(kind: int, data: bytes) -> str:
    is_small = kind in _SMALL
    number, width = ("<H", 2) if is_small else ("<I", 4)
    (count,) = struct.unpack_from(number, data)
    at = 2 * width
    names = []
    if kind in _OBJECTS:
        for _ in range(count):
            (position,) = struct.unpack_from(number, data, at)
            (length,) = struct.unpack_from("<H", data, at + width)
            names.append(_quoted(data[position : position + length].decode()) + ": ")
            at += width + 2
    items = []
    bytes_left = len(data) - at
    for _ in range(count):
        position = at + 1
        if data[at] not in _IN_ENTRY[is_small]:
            (position,) = struct.unpack_from(number, data, at + 1)
        if (
            data[at] in _CONTAINERS
            and (bytes_left := bytes_left - _size(data[at], data, position)) < 0
        ):
            raise ValueError("the values of a JSON document overlap")  # the work would have no end
        items.append(_value(data[at], data, position))
        at += 1 + width
    if kind in _OBJECTS:
        return f"{{{', '.join(map(str.__add__, names, items, strict=False))}}}"
    return f"[{', '.join(items)}]"


def _sized(data: bytes, at: int) -> bytes:
    """Return the bytes that follow their length. The length has seven bits in each byte."""
    length = shift = 0
    while True:
        byte = data[at]
        length |= (byte & 127) << shift
        at = at + 1
        shift = shift + 7
        if byte < 128:
            return data[at : at + length]


def _opaque(kind: int, data: bytes) -> str:
    """Return a value of an SQL type as the server writes it in JSON."""
    if kind == _DECIMAL:
        return str(decimal_reader(*data[:2])(data, 2)[0])
    if kind not in (_TIME, _DATE, *_MOMENTS):
        lines = encodebytes(data).decode().removesuffix("\n")  # of 76 characters, as the server's
        return _quoted(f"base64:type{kind}:{lines}")
    (packed,) = struct.unpack("<q", data)
    sign, packed = ("-", -packed) if packed < 0 else ("", packed)
    bits = packed >> 24
    fraction = packed & 0xFFFFFF
    clock = f"{bits >> 6 & 63:02}:{bits & 63:02}.{fraction:06}"
    if kind == _TIME:
        return _quoted(f"{sign}{bits >> 12 & 1023:02}:{clock}")
    year, month = divmod(bits >> 22, 13)
    day = f"{year:04}-{month:02}-{bits >> 17 & 31:02}"
    return _quoted(day if kind == _DATE else f"{day} {bits >> 12 & 31:02}:{clock}")


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


# ---- documents that the log has as differences


class _Number(str):
    """A number in its original digits."""

    __slots__ = ()


_REPLACE, _INSERT, _REMOVE = range(3)
_STEP: Final = re.compile(
    r"\s*(?:\[\s*(?:(?P<index>\d+)|last(?:\s*-\s*(?P<back>\d+))?)\s*\]"
    r'|\.\s*(?:(?P<quoted>"(?:[^"\\]|\\.)*")|(?P<name>[^.\[\s*"\\]+)))\s*'
)
"""A step of a path that names one value. The log has no wildcards and no ranges."""


def changed(before: str, steps: bytes) -> JsonText:
    """Return a document after some of its values were replaced, inserted or removed.

    steps: for each change the operation, the path after its length and, unless the value is
        removed, the value after its length.

    Raises `ValueError` if a path is not understood, or does not fit the document.
    """
    tree: Any = [_tree(before)]
    at = 0
    while at < len(steps):
        what = steps[at]
        path, at = text_at(steps, at + 1)
        value = None
        if what != _REMOVE:
            data, at = text_at(steps, at)
            value = _tree(_value(data[0], data[1:], 0))
        _change(tree, [0, *_steps(path.decode())], what, value)
    return JsonText(_dumped(tree[0]))


def _steps(path: str) -> list[int | str]:
    """Split a path such as `$.a[2]."b c"[last]` into its keys. Negative ones count from the end."""
    steps: list[int | str] = []
    at = 1
    while path[:1] == "$" and (step := _STEP.match(path, at)):
        at = step.end()
        if step["quoted"] or step["name"]:
            steps.append(step["name"] or json.loads(step["quoted"]))
        else:
            steps.append(int(step["index"]) if step["index"] else -1 - int(step["back"] or 0))
    if path[:1] != "$" or at < len(path):
        raise ValueError("the path of a change in a JSON document is not understood")
    return steps


def _change(tree: Any, steps: list[int | str], what: int, value: Any) -> None:
    *parents, last = steps
    for step in parents:
        tree = tree[_checked(tree, step)]
    if what == _REMOVE:
        del tree[_checked(tree, last)]
    elif what == _REPLACE:
        tree[_checked(tree, last)] = value
    elif what == _INSERT and isinstance(tree, list) and isinstance(last, int):
        tree.insert(last, value)
    elif what == _INSERT and isinstance(tree, dict) and isinstance(last, str):
        tree[last] = value
    else:
        raise ValueError("a change in a JSON document is not understood")


def _checked(tree: Any, step: int | str) -> int | str:
    """Return a step if the object or array has such a value. Raises `ValueError`."""
    if isinstance(step, str):
        is_there = isinstance(tree, dict) and step in tree
    else:
        is_there = isinstance(tree, list) and -len(tree) <= step < len(tree)
    if not is_there:
        raise ValueError("a JSON document has no value at the path of a change")
    return step


def _tree(text: str) -> Any:
    return json.loads(text, parse_int=_Number, parse_float=_Number)


def _dumped(tree: Any) -> str:
    """Return a document as MySQL writes it, with short keys first."""
    if isinstance(tree, dict):
        names = sorted(tree, key=lambda name: (len(name.encode()), name.encode()))
        return f"{{{', '.join(f'{_quoted(name)}: {_dumped(tree[name])}' for name in names)}}}"
    if isinstance(tree, list):
        return f"[{', '.join(map(_dumped, tree))}]"
    return str(tree) if isinstance(tree, _Number) else json.dumps(tree, ensure_ascii=False)
