"""Computes the fingerprint of functions, which changes when their results may have changed.

A fingerprint covers their code and, as far as its scope (`reach`) goes, the values, functions and
classes that the code names. Variables that the same code assigns or mutates are caches or counters,
and do not count. Every process of one version of Python gets the same result.

A change of what is covered needs a new `VERSION`, because fingerprints are stored.
"""

from __future__ import annotations

import operator
import re
import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from fractions import Fraction
from functools import cached_property, lru_cache, partial, partialmethod, singledispatchmethod
from hashlib import blake2b
from pathlib import PurePath
from string import Template
from struct import Struct
from types import (
    BuiltinFunctionType,
    FunctionType,
    GenericAlias,
    MappingProxyType,
    MethodDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
    UnionType,
)
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from aegis_cluster.basics.fingerprints.bytecode import Reference, Use, summary_of
from aegis_cluster.basics.fingerprints.members import (
    Origin,
    cells_of,
    class_of,
    fields_of,
    is_a,
    is_plain_base,
    model_defaults,
    module_of,
    namespace_of,
    origin_of,
    package_of,
)

VERSION: Final = f"v2 {sys.implementation.cache_tag} "
"""The beginning of a fingerprint. Each version of Python compiles a function in its own way."""

_PRINTABLE: Final = (
    str, type(None), bool, int, float, complex, bytes, range, slice, Decimal, Fraction, UUID, date,
    time, timedelta, timezone, ZoneInfo, operator.itemgetter, operator.attrgetter,
    operator.methodcaller, MethodDescriptorType,
)  # fmt: skip
"""The types whose `repr` has the whole value."""
_ATTRIBUTES: Final[dict[Any, tuple[str, ...]]] = {
    re.Pattern: ("pattern", "flags"),
    Struct: ("format",),
    Template: ("template",),
    PurePath: ("name",),  # its directory depends on the machine
    GenericAlias: ("__origin__", "__args__"),
    UnionType: ("__args__",),
    staticmethod: ("__func__",),
    partialmethod: ("func", "args", "keywords"),
    singledispatchmethod: ("dispatcher",),
}
"""Types of the standard library, with the attributes that have their value."""
_MUTABLE: Final = (list, dict, set, deque, bytearray)
_INTROSPECTION: Final = frozenset({"getattr", "vars", "attrgetter", "methodcaller", "__dict__"})
"""Code with one of these names may read any attribute."""
_CONSTRUCTORS: Final = ("__new__", "__init__", "__post_init__")
_PACKAGE: Final = "aegis_cluster"
_NO_PACKAGE: Final = ""
_DEPTH_MAX: Final = 60
_ABSENT: Final[Any] = object()


class FingerprintScope(IntEnum):
    """How much of what a function uses its fingerprint covers."""

    OWN_CODE = 1
    """The function's instructions, and the immutable values of its defaults and of a `partial`."""
    APPLICATION = 2
    """Also its closure, and the values, functions and classes of the application that it names."""
    LIBRARIES = 3
    """Also the functions of installed libraries."""


def fingerprint(value: object, reach: FingerprintScope, holders: tuple[type, ...] = ()) -> str:
    """Return the fingerprint of a function, or of the functions in a list, tuple or dict.

    holders: classes of this package whose objects hold functions of the application.
    """
    return VERSION + _digest(value, reach, holders, None)


def is_comparable(stored: str) -> bool:
    """Whether a stored fingerprint was computed as this program would."""
    return stored.startswith(VERSION)


def _digest(
    value: object, reach: FingerprintScope, holders: tuple[type, ...], package: str | None
) -> str:
    usage = _Usage()
    while True:  # a walk may learn late how an earlier value is used
        known = len(usage)
        digest = _Walker(reach, holders, usage, package).digest(value)
        if len(usage) == known:
            return digest


@lru_cache(maxsize=1024)
def _library_digest(function: FunctionType) -> str:
    """A library is large, and does not change while a program runs."""
    return _digest(function, FingerprintScope.LIBRARIES, (), _NO_PACKAGE)


@dataclass
class _Usage:
    """The ways in which functions use the values that they reach. Objects are given by their
    `id`."""

    attributes: set[str] = field(default_factory=set)
    assigned: set[tuple[int, str]] = field(default_factory=set)
    mutated: set[int] = field(default_factory=set)
    iterated: set[int] = field(default_factory=set)

    def __len__(self) -> int:
        return len(self.attributes) + len(self.assigned) + len(self.mutated) + len(self.iterated)


class _Variable(NamedTuple):
    """A name in a namespace, with its value."""

    owner: object
    name: str
    value: Any

    @property
    def key(self) -> tuple[int, str]:
        return id(self.owner), self.name


class _Walker:
    """One pass over a value and all that it uses.

    package: the application's, which may be installed like a library; None: that of the value.
    """

    def __init__(
        self, reach: FingerprintScope, holders: tuple[type, ...], usage: _Usage, package: str | None
    ) -> None:
        self._reach = reach
        self._holders = holders
        self._usage = usage
        self._digests: dict[tuple[int, ...], tuple[object, str]] = {}
        """Each with its value, which must stay alive to keep its `id`."""
        self._package = package
        self._depth = 0

    def digest(self, value: Any) -> str:
        if (text := _text_of(value)) is not None:
            return text
        is_method = is_a(value, MethodType)  # each access makes a new one
        key = (id(value.__func__), id(value.__self__)) if is_method else (id(value),)
        if key not in self._digests:
            self._digests[key] = value, "cycle"
            self._depth += 1
            parts = list(self._parts(value)) if self._depth < _DEPTH_MAX else []
            self._depth -= 1
            self._digests[key] = value, blake2b(ascii(parts).encode(), digest_size=16).hexdigest()
        return self._digests[key][1]

    def _all(self, values: Iterable[Any]) -> list[str]:
        return [self.digest(value) for value in values]

    def _parts(self, value: Any) -> Iterable[object]:
        if is_a(value, FunctionType):
            return (
                [_library_digest(value)] if self._is_library(value) else self._function(value, {})
            )
        if is_a(value, MethodType):
            return self._call(value.__func__, (value.__self__,), {})
        if is_a(value, partial):
            given = (*value.args, *map(tuple, sorted(value.keywords.items())))
            return [*self._call(value.func, value.args, value.keywords), *self._all(given)]
        if is_a(value, BuiltinFunctionType):
            return [value.__qualname__, self.digest(value.__self__)]
        if is_a(value, Enum):
            return [value.name, self.digest(value.value), *self._object(value)]
        if is_a(value, (tuple, frozenset, MappingProxyType, *_MUTABLE)):
            return [*self._items(value), *self._object(value)]
        for kind, names in _ATTRIBUTES.items():
            if is_a(value, kind):
                return self._all(getattr(value, name) for name in names)
        return self._object(value)

    def _is_followed(self, value: Any) -> bool:
        """Whether the code of a function, a class, a module or an object's class counts."""
        origin = origin_of(value)
        if origin is not Origin.INSTALLED:
            return origin is Origin.LOCAL
        if self._package is None:
            return callable(value) or is_a(value, self._holders)
        if package_of(value) == self._package:
            return True
        return self._reach is FingerprintScope.LIBRARIES and is_a(value, (FunctionType, ModuleType))

    def _is_library(self, function: FunctionType) -> bool:
        """Whether a followed function is a library's, and can hold nothing of the application."""
        return (
            self._reach is FingerprintScope.LIBRARIES
            and self._package not in (None, _NO_PACKAGE, package_of(function))
            and origin_of(function) is Origin.INSTALLED
            and function.__closure__ is None
        )

    @contextmanager
    def _within(self, value: Any) -> Iterator[None]:
        """Take the package of the outermost function or object for the application's."""
        outer = self._package
        if outer is None:
            self._package = package_of(value)
        yield
        self._package = outer

    # ---- containers

    def _items(self, container: Any) -> list[object]:
        is_mutable = is_a(container, _MUTABLE)
        if is_mutable and (
            id(container) in self._usage.mutated or self._reach is FingerprintScope.OWN_CODE
        ):
            return []
        if is_a(container, (set, frozenset)):
            return [*sorted(self._all(list(container)))]
        if not is_a(container, (dict, MappingProxyType)):
            return [*self._all(list(container))]
        entries = [self._all(entry) for entry in list(container.items())]
        if id(container) not in self._usage.iterated:
            entries.sort()  # a dict that is made from a set has no fixed order
        factory = container.default_factory if is_a(container, defaultdict) else None
        return [*entries, self.digest(factory)]

    # ---- functions

    def _call(
        self, function: Any, given: tuple[Any, ...], named: Mapping[str, Any]
    ) -> list[object]:
        """Describe a function of which some arguments are known."""
        if is_a(function, MethodType):
            return self._call(function.__func__, (function.__self__, *given), named)
        if is_a(function, FunctionType) and self._is_followed(function):
            positional = function.__code__.co_varnames[: function.__code__.co_argcount]
            return self._function(function, dict(zip(positional, given, strict=False)) | {**named})
        return [*self._all((function, *given))]

    def _function(self, function: FunctionType, given: Mapping[str, Any]) -> list[object]:
        if not self._is_followed(function):
            is_ours = package_of(function) == _PACKAGE  # a release may rename it
            names = [] if is_ours else [function.__qualname__]
            return [*names, *self._held(cells_of(function).values())]
        summary = summary_of(function.__code__)
        self._usage.attributes |= summary.attributes
        with self._within(function):
            variables = self._variables(function, summary.references, given)
            values = [
                (number, self.digest(variable.value))
                for number, variable in variables.items()
                if variable.key not in self._usage.assigned and variable.value is not _ABSENT
            ]
        return [summary.text, *values]

    def _variables(
        self, function: FunctionType, references: Iterable[Reference], given: Mapping[str, Any]
    ) -> dict[int, _Variable]:
        """Return the variable of each reference that has a known one, by its number."""
        local_variables = self._local_variables(function, given)
        variables = {}
        for number, reference in enumerate(references):
            name = reference.path[0]
            if not reference.is_global:
                variable = local_variables.get(name)
            else:
                variable = self._global_variable(function, name)
            if variable is not None:
                variables[number] = self._resolve(variable, reference)
        return variables

    def _local_variables(
        self, function: FunctionType, given: Mapping[str, Any]
    ) -> dict[str, _Variable]:
        """Return the arguments and free variables whose values are known."""
        code = function.__code__
        positional = reversed(code.co_varnames[: code.co_argcount])
        values = dict(zip(positional, reversed(function.__defaults__ or ()), strict=False))
        values |= {**(function.__kwdefaults__ or {}), **given}
        variables = {name: _Variable(function, name, value) for name, value in values.items()}
        if self._reach > FingerprintScope.OWN_CODE:
            contents = cells_of(function)
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
                variables[name] = _Variable(cell, name, contents.get(name, _ABSENT))
        return variables

    def _global_variable(self, function: FunctionType, name: str) -> _Variable | None:
        if name in _INTROSPECTION:
            self._usage.attributes.add(name)
        if self._reach is FingerprintScope.OWN_CODE or name in ("__name__", "__file__"):
            return None
        return _Variable(function.__globals__, name, function.__globals__.get(name, _ABSENT))

    def _resolve(self, variable: _Variable, reference: Reference) -> _Variable:
        """Follow a reference's attributes as far as they are plain values, and record its use."""
        remaining = list(reference.path[1:])
        while remaining and variable.key not in self._usage.assigned:
            if (attribute := self._attribute(variable.value, remaining[0])) is None:
                break
            variable = attribute
            del remaining[0]
        if (
            reference.use is Use.ASSIGN
            and not remaining
            and type(variable.owner) is not FunctionType
        ):
            self._usage.assigned.add(variable.key)
        elif reference.use is Use.MUTATE and is_a(variable.value, _MUTABLE):
            self._usage.mutated.add(id(variable.value))
        elif reference.use is Use.ITERATE and is_a(variable.value, (dict, MappingProxyType)):
            self._usage.iterated.add(id(variable.value))
        return variable

    def _attribute(self, owner: Any, name: str) -> _Variable | None:
        """Return an attribute, unless its value depends on the whole owner, as a method's does."""
        if self._reach is FingerprintScope.OWN_CODE or owner is _ABSENT:
            return None
        if not is_a(owner, SimpleNamespace) and not self._is_followed(owner):
            return None
        if is_a(owner, ModuleType):
            namespace = namespace_of(owner)
            return _Variable(namespace, name, namespace.get(name, _ABSENT))
        if not is_a(owner, type) and name in (fields := fields_of(owner)):
            return _Variable(owner, name, fields[name])
        for base in class_of(owner).__mro__:
            if name in vars(base):
                value = vars(base)[name]
                if hasattr(type(value), "__get__") and not is_a(value, staticmethod):
                    return None
                is_shared = (id(base), name) in self._usage.assigned
                return _Variable(base if is_shared else owner, name, value)
        has_fallback = hasattr(type(owner), "__getattr__") and not is_a(owner, type)
        return None if has_fallback else _Variable(owner, name, _ABSENT)

    def _held(self, values: Iterable[Any]) -> Iterator[str]:
        """Describe the functions and field names that a wrapper or a holder was given."""
        for value in list(values):
            if type(value) in (list, tuple):
                yield from self._held(value)
            elif type(value) is dict:
                yield from self._held(value.values())
            elif is_a(value, (str, *self._holders)) or callable(value):
                yield self.digest(value)

    # ---- objects, classes and modules

    def _object(self, value: Any) -> list[object]:
        if is_a(value, SimpleNamespace):
            return [*self._members(value, fields_of(value))]
        if not self._is_followed(value):
            return self._foreign(value)
        if self._reach is FingerprintScope.OWN_CODE:
            call = vars(type(value)).get("__call__")
            return [self.digest(call)] if is_a(call, FunctionType) else []
        if is_a(value, ModuleType):
            namespace = namespace_of(value)
            return [*self._members(namespace, self._named(namespace))]
        with self._within(value):
            return self._class_or_instance(value)

    def _foreign(self, value: Any) -> list[object]:
        if is_a(value, ModuleType):
            return [module_of(value)]
        if package_of(value) == _PACKAGE:  # a release may rename or restructure its classes
            is_holder = is_a(value, self._holders) or (callable(value) and not is_a(value, type))
            fields = fields_of(value) if is_holder else {}
            return [*self._held(fields[name] for name in sorted(fields))]
        wrapped = None if is_a(value, type) else namespace_of(value).get("__wrapped__")
        return [class_of(value).__name__, self.digest(wrapped)]

    def _class_or_instance(self, value: Any) -> list[object]:
        kind = class_of(value)
        is_class = value is kind
        bases = [base for base in kind.__mro__ if not is_plain_base(base)]
        followed = [base for base in bases if self._is_followed(base)]
        # A library's base class may call any method, and read any field.
        is_open = followed != bases and not issubclass(kind, Enum)
        parts: list[object] = [kind.__name__, *self._all(model_defaults(kind))]
        if not is_class and not is_a(value, Enum):
            fields = fields_of(value)
            is_record = is_open or hasattr(kind, "__dataclass_fields__")
            parts += self._members(value, fields if is_record else self._named(fields))
        elif is_class and issubclass(kind, Enum):
            parts += self._all((name, each.value) for name, each in kind.__members__.items())
        for base in followed:
            members = {
                name: _bound(member, value)
                for name, member in list(vars(base).items())
                if self._is_used(name, member, is_open=is_open)
                and (is_class or name not in _CONSTRUCTORS)
                and not is_a(member, kind)
            }
            parts += self._members(kind, members)
        return parts

    def _is_used(self, name: str, member: object, *, is_open: bool) -> bool:
        """Whether an attribute of a class may influence the result."""
        if name.startswith("__"):  # Python calls special methods without their names
            return is_a(member, (FunctionType, staticmethod)) and "annotate" not in name
        return is_open or self._is_named(name)

    def _is_named(self, name: str) -> bool:
        attributes = self._usage.attributes
        if name in attributes:
            return True
        return not name.startswith("__") and not attributes.isdisjoint(_INTROSPECTION)

    def _named(self, namespace: Mapping[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in list(namespace.items()) if self._is_named(name)}

    def _members(self, owner: object, members: Mapping[str, Any]) -> list[tuple[str, str]]:
        names = (name for name in sorted(members) if (id(owner), name) not in self._usage.assigned)
        return [(name, self.digest(members[name])) for name in names]


def _text_of(value: Any) -> str | None:
    """Return the text of a value that has no parts; None for other values."""
    if type(value) is int:
        return hex(value)  # `repr` refuses very large numbers
    if is_a(value, Enum) or not is_a(value, _PRINTABLE):
        return None
    if is_a(value, (datetime, time)):
        return f"{value.isoformat()} {value.tzname()}"
    base: Any = next(kind for kind in _PRINTABLE if is_a(value, kind))
    return str(base.__repr__(value))  # that of a subclass may say less


def _bound(member: Any, owner: Any) -> Any:
    """Return a class attribute as a call on its class or object would use it."""
    if is_a(member, classmethod):
        return MethodType(member.__func__, class_of(owner))
    if is_a(member, property):
        member = member.fget
    elif is_a(member, cached_property):
        member = member.func
    if is_a(member, FunctionType) and not is_a(owner, type):
        return MethodType(member, owner)
    return member
