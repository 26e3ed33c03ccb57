"""The fingerprints of earlier releases. They are stored formats, so no result may change.

The first start after an upgrade computes them once more. If one equals the stored one, the code is
the same, and its new fingerprint is stored.
"""

from __future__ import annotations

import dis
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from aegis_cluster.basics.fingerprints.members import (
    cells_of,
    class_of,
    is_a,
    model_defaults,
    namespace_of,
)
from aegis_cluster.basics.fingerprints.walker import FingerprintScope, Walker, fingerprint

# ---- release 0.7, which describes bytecode

VERSION: Final = f"v2 {sys.implementation.cache_tag} "


def fingerprint_07(value: object, reach: FingerprintScope, holders: tuple[type, ...] = ()) -> str:
    return VERSION + _Walker07.digest_of(value, reach, holders, None)


def is_from_other_python(stored: str) -> bool:
    return stored.startswith("v2 ") and not stored.startswith(VERSION)


def renewed(stored: str, value: object, reach: FingerprintScope) -> str:
    """Return the present fingerprint of a value if release 0.7 has stored that of the same value.
    Otherwise return the stored one. One from another Python equals none, so it counts as an
    edit."""
    if stored.startswith(VERSION) and stored == fingerprint_07(value, reach):
        return fingerprint(value, reach)
    return stored


class _Walker07(Walker):
    def _code(self, function: FunctionType, given: Mapping[str, Any]) -> list[object]:
        return self._bytecode(function, given)

    def _parts(self, value: Any) -> Iterable[object]:
        if is_a(value, frozendict):
            return self._object(value)
        if is_a(value, BuiltinFunctionType):
            return [value.__qualname__, self.digest(value.__self__)]
        return super()._parts(value)

    def _name_of(self, function: FunctionType) -> str:
        return function.__qualname__

    def _library_object(self, value: Any) -> list[object]:
        wrapped = None if is_a(value, type) else namespace_of(value).get("__wrapped__")
        return [class_of(value).__name__, self.digest(wrapped)]

    def _declared(self, kind: type) -> list[Any]:
        return model_defaults(kind)

    def _class_members(self, kind: type, members: Mapping[str, Any]) -> list[tuple[str, str]]:
        return self._members(kind, members)


# ---- releases up to 0.5, which overlook some edits

TABLE_VERSION: Final = f"{sys.implementation.cache_tag} "
"""The beginning of a `table_digest`."""

_PLAIN: Final = (bool, int, float, complex, str, bytes, type(None))
_DEPTH_MAX: Final = 20
_FIXED: Final = sys.stdlib_module_names | {"aegis_cluster"}
_TABLE_PLAIN: Final = (str, bytes, int, float, Decimal, date, time, timedelta, Enum, type(None))
_STANDARD: Final = sysconfig.get_path("stdlib")


# ---- snapshots


def snapshot_digest(value: Any) -> str:
    """Return the digest that a snapshot stores of the functions that computed it."""
    digest = blake2b(digest_size=16)
    for part in _parts(value, {}, 0):
        digest.update(part.encode("utf-8", "surrogatepass") + b"\0")
    return digest.hexdigest()


def _parts(value: Any, seen: dict[int, Any], depth: int) -> Iterator[str]:
    """The texts that identify a value."""
    yield type(value).__qualname__
    if isinstance(value, _PLAIN):
        yield repr(value)
    elif depth < _DEPTH_MAX and id(value) not in seen:
        seen[id(value)] = value
        for part in _inside(value):
            yield from _parts(part, seen, depth + 1)


def _inside(value: Any) -> list[Any]:
    """The parts of a value; its name if it has no known parts."""
    match value:
        case list() | tuple():
            return [*value]
        case set() | frozenset():
            return sorted(map(snapshot_digest, value))  # a set has no fixed order
        case dict():
            return [[name, value[name]] for name in sorted(value, key=repr)]
        case CodeType():
            return [value.co_code, value.co_names, value.co_consts]
        case FunctionType() if str(value.__module__).partition(".")[0] not in _FIXED:
            given = list(cells_of(value).values())
            return [value.__code__, value.__defaults__, value.__kwdefaults__, given, _used(value)]
        case MethodType():
            return [value.__func__, value.__self__]
        case partial():
            return [value.func, value.args, value.keywords]
    if hasattr(value, "__qualname__"):  # a class, or a function behind a cache
        return [value.__module__, value.__qualname__, getattr(value, "__wrapped__", None)]
    call = [type(value).__call__, getattr(value, "__dict__", None)] if callable(value) else []
    return [type(value), *call]


def _used(function: FunctionType) -> dict[str, Any]:
    """The globals of its module that a function uses, by name."""
    waiting = [function.__code__]
    names = set[str]()
    for code in waiting:
        names.update(code.co_names)
        waiting += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return {name: function.__globals__[name] for name in names & function.__globals__.keys()}


# ---- projections


def projection_digest(upcaster: object) -> str:
    return snapshot_digest(_own_code(upcaster))


def _own_code(upcaster: Any) -> Any:
    """Return an upcaster's code and constants."""
    if isinstance(upcaster, partial):
        return [_own_code(upcaster.func), _constants(*upcaster.args, *upcaster.keywords.values())]
    code = getattr(upcaster, "__code__", None)
    if not isinstance(code, CodeType):
        return None
    return [_instructions(code), _constants(*upcaster.__defaults__ or ())]


def _instructions(code: CodeType) -> Any:
    constants = [_instructions(c) if isinstance(c, CodeType) else c for c in code.co_consts]
    return [code.co_code, code.co_names, constants]


def _constants(*values: Any) -> list[Any]:
    return [value for value in values if isinstance(value, int | float | str)]


# ---- live tables


def table_digest(functions: object, aggregator: type) -> str:
    """Return the digest of a step's functions.

    aggregator: the base class of aggregates.
    """
    text = " ".join(_TableReader(aggregator).words(functions))
    return (
        TABLE_VERSION + blake2b(text.encode(errors="backslashreplace"), digest_size=8).hexdigest()
    )


def _is_ours(value: Any) -> bool:
    return str(getattr(value, "__module__", "")).startswith("aegis_cluster.")


def _is_same_application(value: Any, function: FunctionType) -> bool:
    """Whether a module, or a function or class, is of the same application as a function."""
    name = value.__name__ if isinstance(value, ModuleType) else str(value.__module__)
    package = name.partition(".")[0]
    own_package = str(function.__module__).partition(".")[0]
    file = str(getattr(sys.modules.get(name), "__file__", None) or _STANDARD)
    is_library = file.startswith(_STANDARD) or "-packages" in file or package == "aegis_cluster"
    return package == own_package or not is_library


class _TableReader:
    def __init__(self, aggregator: type) -> None:
        self._aggregator_class = aggregator
        self._seen: set[int] = set()

    def words(self, value: Any, *, is_constant: bool = False) -> Iterator[str]:
        """Yield the words that describe a value for a digest.

        is_constant: whether a list, set or dict is not expected to change.
        """
        if isinstance(value, _TABLE_PLAIN):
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
        elif isinstance(value, self._aggregator_class) and self._is_new(value):
            yield from self._aggregator(value)
        elif isinstance(call := vars(type(value)).get("__call__"), FunctionType):
            yield from self.words(call)

    def _is_new(self, value: Any) -> bool:
        is_new = id(value) not in self._seen
        self._seen.add(id(value))
        return is_new

    def _function(self, function: FunctionType) -> Iterator[str]:
        captured = list(cells_of(function).values())
        if _is_ours(function):  # a release may change it, but not the functions that it calls
            yield from self._user_supplied(captured)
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
                if _is_same_application(value, function) and not any(
                    value is outer for outer in within
                ):
                    yield from self._named(function, vars(value), *within, value)
            elif isinstance(value, FunctionType):
                yield from self.words(value) if _is_same_application(value, function) else ()
            else:
                yield from self.words(value, is_constant=name.isupper())

    def _user_supplied(self, values: Any) -> Iterator[str]:
        for value in values:
            if isinstance(value, list | tuple | dict):
                yield from self._user_supplied(value.values() if isinstance(value, dict) else value)
            elif isinstance(value, (str, self._aggregator_class)) or callable(value):
                yield from self.words(value)

    def _aggregator(self, aggregator: object) -> Iterator[str]:
        slots = (
            name for kind in type(aggregator).__mro__ for name in getattr(kind, "__slots__", ())
        )
        names = sorted({*getattr(aggregator, "__dict__", ()), *slots})
        values = tuple(getattr(aggregator, name, None) for name in names)
        yield from self._user_supplied(values) if _is_ours(aggregator) else self.words(values)
        for kind in type(aggregator).__mro__[:-1]:
            methods = (each for each in vars(kind).values() if isinstance(each, FunctionType))
            yield from self.words(() if _is_ours(kind) else tuple(methods))


def _names_in(code: CodeType, *operations: str) -> Iterator[str]:
    yield from (step.argval for step in dis.get_instructions(code) if step.opname in operations)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant, *operations)
