"""Computes a digest of the functions of a live table's step, to notice that one was edited.

It covers their code, and the constants, functions and classes of the application that they name.
Comments, line numbers, libraries, and values that may change while a program runs do not count.
"""

from __future__ import annotations

import dis
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.stream.aggregates import Aggregator

if TYPE_CHECKING:
    from aegis_cluster.stream.tables.specs import TableSpec

_PLAIN: Final = (str, bytes, int, float, Decimal, date, time, timedelta, Enum, type(None))
_PYTHON: Final = f"{sys.implementation.cache_tag} "
"""Each version of Python compiles a function in its own way."""
_STANDARD: Final = sysconfig.get_path("stdlib")


def digest_of(spec: TableSpec) -> str:
    functions = [
        *((given.route, given.transforms) for given in spec.inputs),
        *(getattr(spec, name, None) for name in ("function", "aggregate")),
    ]
    text = " ".join(_Reader().words(tuple(functions)))
    return _PYTHON + blake2b(text.encode(errors="backslashreplace"), digest_size=8).hexdigest()


def differ(old: str, new: str) -> bool:
    """Whether two digests are known to be of different functions."""
    return old != new and old.startswith(_PYTHON)


def _is_ours(value: Any) -> bool:
    return str(getattr(value, "__module__", "")).startswith("aegis_cluster.")


def _is_near(value: Any, function: FunctionType) -> bool:
    """Whether a module, or a function or class, is of the same application as a function."""
    name = value.__name__ if isinstance(value, ModuleType) else str(value.__module__)
    package = name.partition(".")[0]
    own = str(function.__module__).partition(".")[0]
    file = str(getattr(sys.modules.get(name), "__file__", None) or _STANDARD)
    is_library = file.startswith(_STANDARD) or "-packages" in file or package == "aegis_cluster"
    return package == own or not is_library


class _Reader:
    def __init__(self) -> None:
        self._seen: set[int] = set()

    def words(self, value: Any, *, is_constant: bool = False) -> Iterator[str]:
        """Yield the words that describe a value for a digest.

        is_constant: whether a list, set or dict is not expected to change.
        """
        if isinstance(value, _PLAIN):
            yield repr(value)
        elif isinstance(value, frozenset) or (is_constant and isinstance(value, set)):
            yield from sorted(" ".join(self.words(item)) for item in value)
        elif isinstance(value, tuple) or (is_constant and isinstance(value, list | dict)):
            items = value.items() if isinstance(value, dict) else value
            if isinstance(value, tuple) or self._is_new(value):
                for item in items:
                    yield from self.words(item, is_constant=is_constant)
        elif isinstance(value, CodeType):
            yield value.co_code.hex()
            yield from self.words((value.co_names, value.co_consts))
        elif isinstance(value, partial):
            yield from self.words((value.func, value.args, value.keywords), is_constant=True)
        elif isinstance(value, MethodType):
            yield from self.words(value.__func__)
        elif isinstance(value, FunctionType) and self._is_new(value):
            yield from self._function(value)
        elif isinstance(value, Aggregator) and self._is_new(value):
            yield from self._aggregator(value)
        elif isinstance(call := vars(type(value)).get("__call__"), FunctionType):
            yield from self.words(call)

    def _is_new(self, value: Any) -> bool:
        is_new = id(value) not in self._seen
        self._seen.add(id(value))
        return is_new

    def _function(self, function: FunctionType) -> Iterator[str]:
        captured = []
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # it has no value yet
                captured.append(cell.cell_contents)
        if _is_ours(function):  # a release may change it, but not the functions that it calls
            yield from self._theirs(captured)
            return
        yield from self.words((function.__code__, function.__defaults__, *captured))
        yield from self.words(tuple((function.__kwdefaults__ or {}).values()))
        yield from self._named(function, function.__globals__)

    def _named(
        self, function: FunctionType, names: Mapping[str, Any], *within: Any
    ) -> Iterator[str]:
        """Yield the words of what a function reads of a module or a class.

        within: those that have led there.
        """
        code = function.__code__
        kind = "ATTR" if within else "GLOBAL"
        written = {*_names_in(code, f"STORE_{kind}")}
        for name in _names_in(code, f"LOAD_{kind}", *["LOAD_METHOD"] * bool(within)):
            if name in written or name not in names:
                continue
            value = names[name]
            value = value.__func__ if isinstance(value, staticmethod | classmethod) else value
            if isinstance(value, ModuleType | type):
                if _is_near(value, function) and not any(value is it for it in within):
                    yield from self._named(function, vars(value), *within, value)
            elif isinstance(value, FunctionType):
                yield from self.words(value) if _is_near(value, function) else ()
            else:
                yield from self.words(value, is_constant=name.isupper())

    def _theirs(self, values: Any) -> Iterator[str]:
        for value in values:
            if isinstance(value, list | tuple | dict):
                yield from self._theirs(value.values() if isinstance(value, dict) else value)
            elif isinstance(value, str | Aggregator) or callable(value):
                yield from self.words(value)

    def _aggregator(self, aggregator: Aggregator) -> Iterator[str]:
        slots = (
            name for kind in type(aggregator).__mro__ for name in getattr(kind, "__slots__", ())
        )
        names = sorted({*getattr(aggregator, "__dict__", ()), *slots})
        values = tuple(getattr(aggregator, name, None) for name in names)
        yield from self._theirs(values) if _is_ours(aggregator) else self.words(values)
        for kind in type(aggregator).__mro__[:-1]:
            methods = (each for each in vars(kind).values() if isinstance(each, FunctionType))
            yield from self.words(() if _is_ours(kind) else tuple(methods))


def _names_in(code: CodeType, *operations: str) -> Iterator[str]:
    yield from (it.argval for it in dis.get_instructions(code) if it.opname in operations)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant, *operations)
