"""Conditions such as `total >= 5`: how people write them, and how values compare with them.

The rule it protects: text is compared in the type of the other side, so 9.50 is less than 100.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, NamedTuple

from aegis_cluster.basics.quantities import parse_duration
from aegis_cluster.errors import Misuse
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.types import TYPES, type_of

BASE64: Final = "base64:"
"""Marks bytes in the dashboard."""
_ORDERS: Final = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_SIGNS: Final = re.compile("[!<>=]?="), re.compile("<>|[<>]")
"""The first that occurs counts, so that a name before = may have < in it."""
_SPELLINGS: Final = {"==": "=", "<>": "!="}
_OTHER_SYNTAX: Final = re.compile(
    r"""[^="']*([~^*]=|[!=]==|=~(?!/)|=[<>]\s*-?\d|<<|>>)"""
    r"""|[^=<>]*[=<>]+\s*("[^"]*"|'[^']*'|[^\s"']*)\s+(and|or|&&|\|\|)\s+[\w.$]+\s*[!<>=]""",
    re.IGNORECASE,
)
_TEXTS: Final = str, bytes
_CHARS_MAX: Final = 200
"""Other syntax is looked for in so many characters, which limits the time of that search."""
_INDEX: Final = re.compile(r"\[(\d+)\]")
_NUMBER: Final = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d{1,9})?")
_DAY: Final = re.compile(r"\d{4}-\d\d-\d\d")


class FieldComparison(NamedTuple):
    """A comparison.

    sign: the operator.
    typed: the text after the operator, as the user has entered it.
    wanted: that text without its spaces and quotes.
    """

    sign: str
    typed: str
    wanted: str

    def holds(self, values: list[Any]) -> bool:
        if self.sign in _ORDERS:
            return any(_is_in_order(value, self.sign, self.wanted) for value in values)
        texts = dict.fromkeys((self.wanted, self.typed))
        is_equal = any(is_same(value, text) for value in values for text in texts)
        return bool(values) and is_equal == (self.sign == "=")


class Comparisons(list[FieldComparison]):
    """All that a field or a header has to meet."""


def parse(texts: Iterable[str], *, needs_value: bool = True) -> dict[str, Comparisons]:
    """Read conditions, by the name before their sign. Raises `Misuse`."""
    parsed: dict[str, Comparisons] = {}
    for text in texts:
        found = _SIGNS[0].search(text) or _SIGNS[1].search(text)
        name = text[: found.start()] if found else text
        is_whole = found or not (needs_value or ": " in name)
        if not (name.strip() and is_whole) or _OTHER_SYNTAX.match(text[:_CHARS_MAX]):
            raise Misuse(
                f"{text!r:.80} is not {'PATH' if needs_value else 'NAME'}=VALUE. Write one"
                " comparison with =, !=, <, <=, > or >=, and put a value with such signs in quotes."
            )
        comparisons = parsed.setdefault(_unquoted(name), Comparisons())
        if found:
            sign = _SPELLINGS.get(found[0], found[0])
            typed = text[found.end() :]
            if sign == "=" and any(earlier.sign == sign for earlier in comparisons):
                raise Misuse(f"{name!r:.80} is given twice; search for one value at a time.")
            comparisons.append(FieldComparison(sign, typed, _unquoted(typed)))
    return parsed


def _unquoted(text: str) -> str:
    text = text.strip()
    if len(text) < 2 or text[0] != text[-1] or text[0] not in "\"'":
        return text
    with suppress(ValueError):
        return str(exact_json.read(text))
    return text[1:-1]


def meets(values: list[Any], wanted: Any) -> bool:
    """Whether one of the values is the wanted one, or they meet its `Comparisons`."""
    if isinstance(wanted, Comparisons):
        return bool(values) and all(comparison.holds(values) for comparison in wanted)
    return any(is_same(value, wanted) for value in values)


def is_same(value: Any, wanted: Any) -> bool:
    """Text also stands for its bytes, and for the value that it spells."""
    if type(value) is int and type(wanted) is str:  # a short way for ids
        return value == _number_in(wanted)
    if isinstance(value, _TEXTS) and isinstance(wanted, _TEXTS):
        return _bytes(value) in (_bytes(wanted), _shown_bytes(wanted))
    try:
        value, wanted = _of_one_type(value, wanted)
        return bool(value == wanted) and isinstance(value, bool) == isinstance(wanted, bool)
    except ValueError, ArithmeticError, RecursionError:
        return False


def _bytes(value: str | bytes) -> bytes:
    return value.encode(errors="surrogatepass") if isinstance(value, str) else value


@lru_cache(64)
def _number_in(text: str) -> Decimal | None:
    return Decimal(text) if _NUMBER.fullmatch(text.strip()) else None


@lru_cache(64)
def _shown_bytes(text: str | bytes) -> Any:
    """The bytes that the dashboard or a command shows as this text, if any."""
    with suppress(ValueError, KeyError, AttributeError, RecursionError):
        if isinstance(text, str) and text.startswith((BASE64, '{"base64"')):
            encoded = exact_json.read(text)["base64"] if text[0] == "{" else text[len(BASE64) :]
            return TYPES["bytes"].from_text(encoded)
    return None


def _is_in_order(value: Any, sign: str, text: str) -> bool:
    """Headers and the fields of CSV are all text, so there the condition decides the type."""
    wanted: Any = text
    try:
        if isinstance(value, str) and _NUMBER.fullmatch(text):
            wanted = Decimal(text)
        elif isinstance(value, str) and _DAY.match(text):
            with suppress(ValueError):
                wanted = datetime.fromisoformat(text)
        value, wanted = _of_one_type(value, wanted)
        return not isinstance(value, bool | bytes) and bool(_ORDERS[sign](value, wanted))
    except ValueError, TypeError, ArithmeticError, RecursionError:
        return False


def _of_one_type(value: Any, wanted: Any) -> tuple[Any, Any]:
    """Convert a value and the wanted one to a common type. Raises `ValueError`."""
    if isinstance(wanted, float) and isinstance(value, int | float):
        return value, wanted  # a program's float has no more digits than that
    if isinstance(wanted, str) and not isinstance(value, str):
        wanted = _read_like(value, wanted)
    elif isinstance(value, str) and type_of(wanted):
        value = _read_like(wanted, value)
    return _comparable(value), _comparable(wanted)


def _read_like(other: Any, text: str) -> Any:
    if isinstance(other, timedelta):
        with suppress(ValueError):
            return timedelta(milliseconds=parse_duration(text))
    if value_type := type_of(other):
        return value_type.from_text(text)
    if isinstance(other, bool):
        text = text.lower()
    return Decimal(text) if _NUMBER.fullmatch(text) else exact_json.read(text)


def _comparable(value: Any) -> Any:
    if isinstance(value, datetime) and value.tzinfo is None:
        return value.replace(tzinfo=UTC)
    return exact_json.decimal_of(value) if isinstance(value, float) else value


def values_at(payload: Any, path: str) -> list[Any]:
    """The values at a path such as "lines.sku" or "$.lines[0].sku"."""
    if isinstance(payload, dict) and "." not in path and type(payload.get(path, [])) is not list:
        return [payload[path]]
    if values := list(_at(payload, path)):
        return values
    if "[" not in path and not path.startswith(("$.", ".")):
        return []
    dotted = _INDEX.sub(r".\1", path.replace("[*]", "").replace("[]", ""))
    return list(_at(payload, dotted.removeprefix("$.").removeprefix(".")))


def _at(payload: Any, path: str) -> Iterator[Any]:
    """A list stands for itself and for each item."""
    ahead: list[tuple[Any, str | None]] = [(payload, path)]
    while ahead:
        value, rest = ahead.pop()
        if rest is None:
            yield value
        if isinstance(value, list):
            ahead += [(item, rest) for item in value]
            if rest and rest[0].isdecimal():
                value = {str(index): item for index, item in enumerate(value)}
        if isinstance(value, dict) and rest is not None:
            for name, inner in value.items():  # a name may have dots itself
                if rest in (name, name.strip()):
                    ahead.append((inner, None))
                elif rest.startswith(f"{name}."):
                    ahead.append((inner, rest[len(name) + 1 :]))
