"""Measures what one simulated process holds in memory, by the attribute that holds it.

The idea: all simulated processes share one real one, whose size says nothing about any of them. So
this follows the references from a process's roots, and stops at the simulator, through which it
would reach the others. The unit is one reference, or 64 bytes of text or data. The fields of the
product's objects cost nothing, so that a leak is named by the container that has them.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from array import array
from collections import Counter, deque
from contextlib import suppress
from functools import cache
from types import (
    AsyncGeneratorType,
    CodeType,
    CoroutineType,
    FunctionType,
    GeneratorType,
    MemberDescriptorType,
    ModuleType,
)
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

UNIT_BYTES: Final = 64
_PLAIN: Final = frozenset({int, float, bool, type(None)})
_DATA: Final = (str, bytes, bytearray, array)
_CONTAINERS: Final = (dict, list, set, deque)
_NOT_SHARED: Final = ("__", "_SENDING")
"""Python's own names, and a set that a real process takes with it when it is killed."""


def held(
    roots: Iterable[tuple[str, object]],
    part_of: Callable[[object], str] = lambda _: "",
    without: tuple[type, ...] = (),
) -> Counter[str]:
    """The memory behind the named roots, by the nearest attribute of one of the product's classes.

    part_of: names an object under which to list all that is reached through it; "" for others.
    without: classes whose objects are not followed.
    """
    found: Counter[str] = Counter()
    waiting = deque(("", holder, root) for holder, root in roots)
    # The variables of `sys` lead to the whole interpreter, including the test runner.
    seen: dict[int, object] = {id(vars(sys)): sys}
    while waiting:
        part, holder, current = waiting.popleft()
        kind: type = type(current)
        if kind in _PLAIN or id(current) in seen or _is_outside(kind) or issubclass(kind, without):
            continue
        seen[id(current)] = current
        if isinstance(current, _DATA):
            found[part + holder] += len(current) // UNIT_BYTES
        elif kind.__module__.endswith(".codec.compiled"):  # its buffers are no attributes
            found[part + holder] += 1 + getattr(current, "size", 0) // UNIT_BYTES
            waiting += ((part, holder, value) for value in gc.get_referents(current))
        elif _is_ours(kind.__module__) and not isinstance(current, (tuple, *_CONTAINERS)):
            found[part + holder] += 1
            part = part_of(current) or part
            waiting += (
                (part, f"{kind.__name__}.{name}", value) for name, value in _fields(current)
            )
        else:
            referents = _referents(current)
            found[part + holder] += len(referents)
            waiting += ((part, holder, value) for value in referents)
    return found


def held_bytes(*roots: object, without: tuple[type, ...] = ()) -> int:
    """The sum of `held` in bytes. Unlike real memory, it depends on no allocator."""
    return UNIT_BYTES * held((("", root) for root in roots), without=without).total()


def shared_roots() -> Iterator[tuple[str, object]]:
    """The containers in the product's modules and classes, which all processes share here."""
    for name, module in sorted(sys.modules.items()):
        if _is_ours(name):
            classes = [x for x in vars(module).values() if type(x) is type and x.__module__ == name]
            places: list[ModuleType | type] = [module, *classes]
            for place in places:
                for attribute, value in vars(place).items():
                    if isinstance(value, _CONTAINERS) and not attribute.startswith(_NOT_SHARED):
                        yield f"{place.__name__}.{attribute}", value


def _is_ours(module: str) -> bool:
    return module.startswith("aegis_cluster") and not module.startswith("aegis_cluster.testing")


@cache
def _is_outside(kind: type) -> bool:
    """Whether such objects belong to the interpreter, the simulator or the scenario."""
    if issubclass(kind, type | ModuleType | CodeType | logging.Logger):
        return True
    is_simulated = kind.__module__.startswith(("aegis_cluster.testing", "chaos", "tests."))
    return is_simulated and not issubclass(kind, asyncio.Task)


def _referents(holder: object) -> list[Any]:
    if isinstance(holder, FunctionType):  # not its globals
        return [holder.__closure__, holder.__defaults__]
    if isinstance(holder, CoroutineType | GeneratorType | AsyncGeneratorType):
        # The slot for the current exception turns from empty to None once any callee has handled
        # one, as an import does in the first run of a process.
        return [value for value in gc.get_referents(holder) if value is not None]
    return gc.get_referents(holder)


def _fields(holder: object) -> Iterator[tuple[str, object]]:
    yield from getattr(holder, "__dict__", {}).items()
    for name in _slots(type(holder)):  # type: ignore[arg-type]
        with suppress(AttributeError):  # it is not set
            yield name, getattr(holder, name)


@cache
def _slots(kind: type) -> list[str]:
    return [
        name
        for base in kind.__mro__
        for name, value in vars(base).items()
        if isinstance(value, MemberDescriptorType) or name in vars(base).get("__mypyc_attrs__", ())
    ]
