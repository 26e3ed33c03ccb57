"""Untrusted JSON: bounded in depth, and without what JSON does not have."""

from __future__ import annotations

import json
import math
from typing import Any, Final

DEPTH_MAX: Final = 128
"""The levels of arrays and objects in a document. Code that follows them recursively needs a few
frames for each."""


def read_json(text: str | bytes) -> Any:
    """Parse a document. Raises `ValueError`, which says what is wrong."""
    if isinstance(text, bytes):
        text = text.decode("utf-8-sig")
    try:
        value = json.loads(text, parse_constant=_refuse, parse_float=_finite)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    if "\\u" in text:
        _check_unicode(value)
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        children = (item for parent in level for item in _children(parent))
        level = [item for item in children if isinstance(item, list | dict)]
        if not level:
            return value
    raise ValueError(_TOO_DEEP)


def write_json(value: Any, *, is_sorted: bool = False) -> str:
    """Return the shortest text of a JSON value.

    is_sorted: sort the keys of objects.
    """
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"), sort_keys=is_sorted)


_TOO_DEEP: Final = f"The JSON is nested deeper than {DEPTH_MAX} levels."


def _children(value: Any) -> Any:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, list) else ()


def _check_unicode(value: Any) -> None:
    try:
        write_json(value).encode()
    except UnicodeEncodeError:
        raise ValueError("A string has half a surrogate pair, which UTF-8 cannot hold.") from None


def _refuse(name: str) -> Any:
    raise ValueError(f"{name} is not JSON.")


def _finite(text: str) -> float:
    if math.isinf(number := float(text)):
        raise ValueError(f"{text[:40]} is too large.")
    return number
