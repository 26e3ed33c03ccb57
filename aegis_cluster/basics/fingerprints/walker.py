"""Computes the fingerprint of functions, which changes when their results may have changed.

A fingerprint covers their code and, as far as its scope (`reach`) goes, the values, functions and
classes that the code names. Variables that the same code assigns or mutates are caches or counters,
and do not count. Every version of Python gets the same result, except for a function without a
source, of which only the bytecode is known.

A change of what is covered needs a new `VERSION`, because fingerprints are stored; see
`versions.FINGERPRINTS`.
"""

from __future__ import annotations

import builtins
import dis
import logging
import operator
import re
import sys
from collections import ChainMap, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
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
    CodeType,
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
    array_contents,
    cells_of,
    class_of,
    fields_of,
    generated_fields,
    is_a,
    is_generated,
    is_plain_base,
    model_defaults,
    module_of,
    namespace_of,
    origin_of,
    package_of,
    resolved,
)
from aegis_cluster.basics.fingerprints.syntax import Import, Name, outline_of

VERSION: Final = "v3 "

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
_MAPPINGS: Final = (dict, frozendict, MappingProxyType)
_MUTABLE: Final = (list, dict, set, deque, bytearray)
_INTROSPECTION: Final = frozenset({"getattr", "vars", "attrgetter", "methodcaller", "__dict__"})
"""Code with one of these names may read any attribute."""
_TRANSPARENT: Final = (
    type, ModuleType, FunctionType, BuiltinFunctionType, MethodType, partial, tuple, frozenset,
    frozendict, MappingProxyType, SimpleNamespace,
)  # fmt: skip
"""Other types whose objects a fingerprint tells apart."""
_EXEMPTION: Final = "keep_snapshots"
"""The attribute in which a class names its own fingerprint."""
_LOGGING_PACKAGES: Final = ("logging", "loguru", "structlog", "warnings")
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
    return VERSION + Walker.digest_of(value, reach, holders, None)


def methods_of(owner: object, *names: str) -> list[object]:
    """Return what to fingerprint for some methods of an object. A decorator hides which other
    methods they call, so then it is the whole object."""
    methods = [getattr(owner, name, None) for name in names]
    hidden = (each for each in methods if each is not None and not _is_plain_method(each))
    return [*methods, *(owner for each in hidden if hasattr(each, "__wrapped__"))]


@lru_cache(maxsize=1024)
def _library_digest(digest_of: Callable[..., str], function: FunctionType) -> str:
    """A library is large, and does not change while a program runs."""
    return digest_of(function, FingerprintScope.LIBRARIES, (), _NO_PACKAGE)


@dataclass
class _Usage:
    """The ways in which functions use the values that they reach. Objects are given by their
    `id`."""

    attributes: set[str] = field(default_factory=set)
    keywords: set[str] = field(default_factory=set)
    assigned: set[tuple[int, str]] = field(default_factory=set)
    mutated: set[int] = field(default_factory=set)
    iterated: set[int] = field(default_factory=set)

    def __len__(self) -> int:
        return sum(map(len, vars(self).values()))


class _Variable(NamedTuple):
    """A name in a namespace, with its value."""

    owner: object
    name: str
    value: Any

    @property
    def key(self) -> tuple[int, str]:
        return id(self.owner), self.name


class Walker:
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

    @classmethod
    def digest_of(
        cls, value: object, reach: FingerprintScope, holders: tuple[type, ...], package: str | None
    ) -> str:
        usage = _Usage()
        while True:  # a walk may learn late how an earlier value is used
            known = len(usage)
            digest = cls(reach, holders, usage, package).digest(value)
            if len(usage) == known:
                return digest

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
                [_library_digest(self.digest_of, value)]
                if self._is_library(value)
                else self._function(value, {})
            )
        if is_a(value, MethodType):
            return self._call(value.__func__, (value.__self__,), {})
        if is_a(value, partial):
            given = (*value.args, *map(tuple, sorted(value.keywords.items())))
            return [*self._call(value.func, value.args, value.keywords), *self._all(given)]
        if is_a(value, BuiltinFunctionType):
            is_method = not is_a(value.__self__, ModuleType)
            return [value.__name__, self.digest(value.__self__)] if is_method else [_public(value)]
        if is_a(value, Enum):
            return [value.name, self.digest(value.value), *self._object(value)]
        if is_a(value, (tuple, frozenset, *_MAPPINGS, *_MUTABLE)):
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
        if not is_a(container, _MAPPINGS):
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
            names = [] if is_ours else [self._name_of(function)]
            return [*names, *self._held(cells_of(function).values())]
        with self._within(function):
            return self._code(function, given)

    def _name_of(self, function: FunctionType) -> str:
        return f"{package_of(function)}.{function.__code__.co_name}"  # `wraps` replaces its names

    def _code(self, function: FunctionType, given: Mapping[str, Any]) -> list[object]:
        code = function.__code__
        outline = outline_of(code, code.co_filename, _loggers_of(function))
        if outline is None:
            imports = (self._imported(function, each) for each in _imports_in(code))
            modules = self._all(variable.value for variable in imports)
            return [sys.implementation.cache_tag, *self._bytecode(function, given), *modules]
        self._usage.attributes |= outline.attributes
        self._usage.keywords |= outline.keywords
        variables = self._local_variables(function, given)
        parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        # Which parameter has which name matters only to callers that name them.
        words: list[object] = [name * (name in self._usage.keywords) for name in parameters]
        for word in outline.words:
            words += [word] if isinstance(word, str) else self._value(function, word, variables)
        return words

    def _value(
        self, function: FunctionType, name: Name, local_variables: Mapping[str, _Variable]
    ) -> list[str]:
        """Describe what a name stands for. Only a value that cannot be described keeps its name."""
        reference = name.reference
        first, *attributes = reference.path
        if name.imported:
            variable: _Variable | None = self._imported(function, name.imported)
        elif reference.is_global:
            variable = self._global_variable(function, first)
        else:
            variable = local_variables.get(first)
        if variable is None:
            is_parameter = not reference.is_global and first not in function.__code__.co_freevars
            words = [] if is_parameter else [first]
        else:
            if variable.value is _ABSENT and reference.is_global:
                variable = variable._replace(value=vars(builtins).get(first, _ABSENT))
            variable, attributes = self._resolve(variable, reference)
            variable, attributes = self._callee(variable, attributes)
            words = self._described(variable, reference)
        self._usage.attributes.update(attributes)
        return [*words, *(f".{attribute}" for attribute in attributes)]

    def _described(self, variable: _Variable, reference: Reference) -> list[str]:
        value = variable.value
        if variable.key in self._usage.assigned or value is _ABSENT:
            return [variable.name]
        if reference.use is Use.MUTATE and array_contents(value) is not None:
            self._usage.mutated.add(id(value))
        is_known = (
            self._is_followed(value)
            or is_a(value, (*_TRANSPARENT, *_MUTABLE, *_PRINTABLE, *_ATTRIBUTES))
            or "__wrapped__" in namespace_of(value)
            or array_contents(value) is not None
        )
        is_named = id(value) in self._usage.mutated or not is_known
        return [*[variable.name] * is_named, self.digest(value)]

    def _callee(self, variable: _Variable, attributes: list[str]) -> tuple[_Variable, list[str]]:
        """Go on to a method of the application's object, or to a function of a library's module."""
        owner = variable.value
        if not attributes or variable.key in self._usage.assigned or owner is _ABSENT:
            return variable, attributes
        name, *rest = attributes
        if is_a(owner, ModuleType):
            member = resolved(namespace_of(owner).get(name))
            if is_a(member, ModuleType) or (callable(member) and not _is_installed(owner)):
                return self._callee(_Variable(owner, name, member), rest)
        elif self._reach > FingerprintScope.OWN_CODE and self._is_followed(owner):
            bases = (base for base in class_of(owner).__mro__ if name in vars(base))
            member = _bound(vars(next(bases, object)).get(name), owner)
            if _is_plain_method(member) and self._is_followed(member.__func__):
                return _Variable(owner, name, member), rest
        return variable, attributes

    def _imported(self, function: FunctionType, imported: Import) -> _Variable:
        """Run an import of a function, as its first call would. Those of libraries are many, and
        often optional."""
        self._usage.attributes.update(imported.names)
        module = _ABSENT
        is_library = _is_installed(function) and self._package != package_of(function)
        if self._reach > FingerprintScope.OWN_CODE and not is_library:
            with suppress(Exception):  # the function reports or handles it
                module = __import__(
                    imported.module, function.__globals__, None, imported.names, imported.level
                )
        return _Variable(module, imported.module, module)

    def _bytecode(self, function: FunctionType, given: Mapping[str, Any]) -> list[object]:
        summary = summary_of(function.__code__)
        self._usage.attributes |= summary.attributes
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
                variables[number], _ = self._resolve(variable, reference)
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
        namespace = function.__globals__
        return _Variable(namespace, name, resolved(namespace.get(name, _ABSENT)))

    def _resolve(self, variable: _Variable, reference: Reference) -> tuple[_Variable, list[str]]:
        """Follow a reference's attributes as far as they are plain values, and record its use.
        Also returns the other attributes."""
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
        elif reference.use is Use.ITERATE and is_a(variable.value, _MAPPINGS):
            self._usage.iterated.add(id(variable.value))
        return variable, remaining

    def _attribute(self, owner: Any, name: str) -> _Variable | None:
        """Return an attribute, unless its value depends on the whole owner, as a method's does."""
        if self._reach is FingerprintScope.OWN_CODE or owner is _ABSENT:
            return None
        if not is_a(owner, SimpleNamespace) and not self._is_followed(owner):
            return None
        if is_a(owner, ModuleType):
            namespace = namespace_of(owner)
            return _Variable(namespace, name, resolved(namespace.get(name, _ABSENT)))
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
        return self._library_object(value)

    def _library_object(self, value: Any) -> list[object]:
        if is_a(value, type):
            return [_public(value)]
        if id(value) not in self._usage.mutated and (contents := array_contents(value)):
            return [*self._all(contents)]
        wrapped = namespace_of(value).get("__wrapped__")
        name = value.__name__ if type(value).__name__ == "ufunc" else None
        return [type(value).__name__, name, self.digest(wrapped)]

    def _class_or_instance(self, value: Any) -> list[object]:
        kind = class_of(value)
        is_class = value is kind
        bases = [base for base in kind.__mro__ if not is_plain_base(base)]
        followed = [base for base in bases if self._is_followed(base)]
        # A library's base class may call any method, and read any field.
        is_open = followed != bases and not issubclass(kind, Enum)
        parts: list[object] = [kind.__name__, *self._all(self._declared(kind))]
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
            parts += self._class_members(kind, members)
        return parts

    def _declared(self, kind: type) -> list[Any]:
        return [*model_defaults(kind), *generated_fields(kind)]

    def _class_members(self, kind: type, members: Mapping[str, Any]) -> list[tuple[str, str]]:
        """The names of private methods count only where some code names them."""
        written = {
            name: member
            for name, member in members.items()
            if name != _EXEMPTION and not is_generated(member)
            if callable(member) or not (issubclass(kind, Enum) and name.endswith("_"))
        }
        helpers = {
            name
            for name, member in written.items()
            if is_a(member, MethodType) and not name.endswith("__")
            if name.startswith("_") and not self._is_named(name)
        }
        found = self._members(kind, written)
        return sorted(("" if name in helpers else name, digest) for name, digest in found)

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
        return {
            name: resolved(value) for name, value in list(namespace.items()) if self._is_named(name)
        }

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


def _public(value: Any) -> str:
    """Return the name of a library's function or class, without the modules within its package."""
    package = str(value.__module__).partition(".")[0].lstrip("_")
    return f"{package}.{value.__name__}"


def _is_installed(value: Any) -> bool:
    return origin_of(value) is Origin.INSTALLED


def _loggers_of(function: FunctionType) -> frozenset[str]:
    """Return the variables of a function through which it only writes a log."""
    scope = ChainMap(cells_of(function), function.__globals__, {"print": print})
    return frozenset(
        name
        for name in _names_in(function.__code__)
        if (value := resolved(scope.get(name))) is print
        or is_a(value, (logging.Logger, logging.LoggerAdapter))
        or package_of(value) in _LOGGING_PACKAGES
    )


def _names_in(code: CodeType) -> Iterator[str]:
    yield from (*code.co_names, *code.co_freevars)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _imports_in(code: CodeType) -> Iterator[Import]:
    """Yield the imports of a function without a source."""
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    for level, names, module in zip(instructions, instructions[1:], instructions[2:], strict=False):
        if module.opname == "IMPORT_NAME":
            yield Import(module.argval, names.argval or (), level.argval, ())


def _is_plain_method(value: Any) -> bool:
    return is_a(value, MethodType) and "__wrapped__" not in namespace_of(value.__func__)
