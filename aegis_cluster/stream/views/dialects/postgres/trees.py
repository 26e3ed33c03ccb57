"""Reads the text in which PostgreSQL stores an analyzed query, a `pg_node_tree`."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Final

from aegis_cluster.stream.views.syntax import Unsupported

PgNode = dict[str, Any]
"""The fields of a node; `node` has its kind. An empty list or a missing node is None."""
TABLE: Final = 0
SUBQUERY: Final = 1
JOIN: Final = 2
VALUES: Final = 5
WITH: Final = 6
GROUP: Final = 9
"""The kinds of entries of a query's `rtable`."""
_TOKEN: Final = re.compile(r"[(){}]|(?:\\.|[^\s(){}\\])+", re.DOTALL | re.ASCII)
_WORDS: Final = {"<>": None, "true": True, "false": False}
_NUMBER: Final = re.compile(r"-?\d+", re.ASCII)


def tree_in(text: str) -> Any:
    tokens = _TOKEN.findall(text)[::-1]
    return _value(tokens)


def _value(tokens: list[str]) -> Any:
    token = tokens.pop()
    if token == "{":
        node: PgNode = {"node": tokens.pop()}
        while (field := tokens.pop()) != "}":
            node[field[1:]] = _datum(tokens) if field == ":constvalue" else _value(tokens)
        return node
    if token == "(":
        items = []
        while tokens[-1] != ")":
            items.append(_value(tokens))
        tokens.pop()
        return items
    return int(token) if _NUMBER.fullmatch(token) else _WORDS.get(token, token)


def _datum(tokens: list[str]) -> bytes | None:
    if tokens.pop() == "<>":
        return None
    tokens.pop()  # the bracket after the length
    return bytes(int(token) & 0xFF for token in iter(tokens.pop, "]"))


def nodes_below(tree: Any) -> Iterator[PgNode]:
    """Yield all nodes, except for those of a WITH query that nothing reads."""
    ahead = [tree]
    while ahead:
        node = ahead.pop()
        if isinstance(node, list):
            ahead += node
        elif isinstance(node, dict) and node.get("cterefcount") != 0:
            yield node
            ahead += node.values()


def names_in(strings: list[str] | None) -> list[str]:
    """Return the texts of a list of strings, such as the names of columns."""
    return [re.sub(r"(?s)\\(.)", r"\1", string[1:-1]) for string in strings or ()]


def results_of(query: PgNode) -> list[PgNode]:
    """Return the entries of a query's select list."""
    return [entry for entry in query["targetList"] or () if not entry["resjunk"]]


# ---- constants, as a little-endian server has them in memory


def decode_int(datum: bytes, size: int) -> int:
    return int.from_bytes(datum[:size], "little", signed=True)


def content_of(datum: bytes) -> bytes:
    """Return a value of variable length without its header."""
    if datum[0] & 1:
        return datum[1 : datum[0] >> 1]
    if datum[0] & 2:
        raise Unsupported("a compressed constant")
    return datum[4 : decode_int(datum, 4) >> 2]


def numeric_in(datum: bytes) -> Decimal:
    data = content_of(datum)
    (head,) = struct.unpack_from("<H", data)
    if head >> 14 == 3:
        raise Unsupported("NaN or an infinity")
    if head >> 14 == 2:  # the short form
        is_negative = head >> 13 & 1
        places = head >> 7 & 0x3F
        weight = (head & 0x3F) - (head & 0x40)
        data = data[2:]
    else:
        is_negative = head >> 14
        places = head & 0x3FFF
        weight = decode_int(data[2:], 2)
        data = data[4:]
    digits = "".join(f"{group:04}" for (group,) in struct.iter_unpack("<H", data))
    number = Decimal(f"{'-' * is_negative}0.{digits or 0}e{4 * (weight + 1)}")
    return Decimal(f"{number:.{places}f}")


def items_in(datum: bytes, size: int) -> list[bytes]:
    """Return the items of an array.

    size: that of each item; -1 if it varies.
    """
    data = content_of(datum)
    dimensions, has_nulls, _ = struct.unpack_from("<3i", data)
    if dimensions > 1 or has_nulls:
        raise Unsupported("an array with nulls or several dimensions")
    items = []
    at = 20
    for _ in range(decode_int(data[12:], 4) if dimensions else 0):
        length = size if size > 0 else decode_int(data[at:], 4) >> 2
        items.append(data[at : at + length])
        at += length if size > 0 else -(-length // 4) * 4
    return items
