"""Finds every duration in the public API: arguments, fields of options, and typed keywords."""

import dataclasses
import inspect
import re
import sys
from typing import Any, NamedTuple, is_typeddict

from tests.released.describe import public_values

MODULES = {
    "aegis_cluster": None,
    "aegis_cluster.sync": None,
    "aegis_cluster.stream": None,
    "aegis_cluster.event": None,
    "aegis_cluster.cdc": None,
    "aegis_cluster.client.leases": ["Lease", "Leases"],
    "aegis_cluster.stream.running": ["Running"],
    "aegis_cluster.client.subscriptions.runner": ["RunConfig"],
    "aegis_cluster.testing": ["Sandbox"],
    "aegis_cluster.testing.world": ["World"],
}
BY_NAME = re.compile(
    r"(.*_)?(timeout|ttl|delay|grace|interval|linger|retention|age|ahead|within|gap|seconds)"
    r"|every|time_limit"
)
BY_TYPE = re.compile(r"\b(Seconds|Timeout|timedelta)\b")


class Duration(NamedTuple):
    owner: Any
    """A class, or a function."""
    method: str
    """Empty for the arguments of the owner itself."""
    name: str
    annotation: str

    def __str__(self):
        return ".".join(filter(None, (self.owner.__name__, self.method, self.name)))


def _text(annotation):
    return getattr(annotation, "__forward_arg__", str(annotation))


def _keywords(function, annotation):
    """The fields of the class in `Unpack[…]`."""
    if not (unpacked := re.fullmatch(r"Unpack\[(\w+).*\]", annotation)):
        return {}
    modules = [module for name, module in list(sys.modules.items()) if name.startswith("aegis_")]
    kinds = (vars(module).get(unpacked[1]) for module in modules)
    return next(filter(is_typeddict, kinds)).__annotations__


def _arguments(function):
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:
        return
    for parameter in parameters:
        yield parameter.name, (annotation := _text(parameter.annotation))
        yield from ((n, _text(a)) for n, a in _keywords(function, annotation).items())


def _is_result(kind):
    """Whether a class only holds what a call has found out."""
    is_record = dataclasses.is_dataclass(kind) or hasattr(kind, "_fields")
    is_record |= hasattr(kind, "__struct_fields__")
    return is_record and not hasattr(kind, "__post_init__")


def _calls(value):
    if not inspect.isclass(value):
        yield from [("", value)] * callable(value)
        return
    if not _is_result(value):
        yield "", value
    for name in (name for name in dir(value) if not name.startswith("_")):
        member = inspect.getattr_static(value, name)
        if isinstance(member, property):
            yield from [(name, member.fset)] * bool(member.fset)
        elif callable(getattr(value, name)):
            yield name, getattr(value, name)


def durations():
    values = dict.fromkeys(value for _, value in public_values(MODULES) if callable(value))
    return [
        Duration(value, method, name, annotation)
        for value in values
        for method, call in _calls(value)
        for name, annotation in _arguments(call)
        if BY_NAME.fullmatch(name) or BY_TYPE.search(annotation)
    ]
