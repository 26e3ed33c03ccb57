"""A fingerprint of functions, which changes when their behaviour may have changed.

The idea: it covers their code, their defaults and closures, and the functions and values that they
use, recursively. Classes, and functions of Python's own modules and of this package, count by their
names only. Comments and line numbers make no difference, and every process gets the same result;
another release of Python may give a different one.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Iterator
from functools import partial
from types import CodeType, FunctionType, MethodType
from typing import Any, Final

_PLAIN: Final = (bool, int, float, complex, str, bytes, type(None))
_DEEP: Final = 20
_FIXED: Final = sys.stdlib_module_names | {"aegis_cluster"}


def fingerprint(value: Any) -> str:
    """The fingerprint of a function, or of several functions in a list or dict."""
    digest = hashlib.blake2b(digest_size=16)
    for part in _parts(value, [], 0):
        digest.update(part.encode("utf-8", "surrogatepass") + b"\0")
    return digest.hexdigest()


def _parts(value: Any, seen: list[Any], depth: int) -> Iterator[str]:
    """The texts that identify a value."""
    yield type(value).__qualname__
    if isinstance(value, _PLAIN):
        yield repr(value)
    elif depth < _DEEP and not any(value is outer for outer in seen):
        seen.append(value)
        for part in _inside(value):
            yield from _parts(part, seen, depth + 1)


def _inside(value: Any) -> list[Any]:
    """The parts of a value; its name if it has no known parts."""
    match value:
        case list() | tuple():
            return [*value]
        case set() | frozenset():
            return sorted(map(fingerprint, value))  # a set has no fixed order
        case dict():
            return [[name, value[name]] for name in sorted(value, key=repr)]
        case CodeType():
            return [value.co_code, value.co_names, value.co_consts]
        case FunctionType() if str(value.__module__).partition(".")[0] not in _FIXED:
            given = [cell.cell_contents for cell in value.__closure__ or ()]
            return [value.__code__, value.__defaults__, value.__kwdefaults__, given, _used(value)]
        case MethodType():
            return [value.__func__, value.__self__]
        case partial():
            return [value.func, value.args, value.keywords]
    if hasattr(value, "__qualname__"):  # a class, or a function behind a cache
        return [value.__module__, value.__qualname__, getattr(value, "__wrapped__", None)]
    made = [type(value).__call__, getattr(value, "__dict__", None)] if callable(value) else []
    return [type(value), *made]


def _used(function: FunctionType) -> dict[str, Any]:
    """The globals of its module that a function uses, by name."""
    waiting = [function.__code__]
    names = set[str]()
    for code in waiting:
        names.update(code.co_names)
        waiting += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return {name: function.__globals__[name] for name in names & function.__globals__.keys()}
