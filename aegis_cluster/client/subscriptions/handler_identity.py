"""Recognises a handler under another queue's name, which shows that the queue was renamed.

A name is not enough for a method, closure or `partial`: `notify("sales")` and `notify("support")`
are two handlers. Within a process they differ by the objects that they are bound to, and between
processes by the texts and numbers in those objects.
"""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from itertools import islice
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Final, NamedTuple

DEPTH: Final = 3
VALUES_MAX: Final = 200
_PLAIN: Final = (str, bytes, int, Enum, PurePath)
"""A float is left out, since it is often the time of the start."""


class HandlerIdentity(NamedTuple):
    """What distinguishes a handler from others.

    name: a digest of its qualified name.
    values: a digest of the values that it is bound to; "" if there are none.
    objects: what it is bound to, which can be compared only within a process.
    beside: the queues that its program runs along with its own, which are thus no old names.
    """

    name: str = ""
    values: str = ""
    objects: tuple[object, ...] = ()
    beside: frozenset[str] = frozenset()


_DECLARED: Final[dict[tuple[str, str], tuple[object, ...]]] = {}
"""The `objects` of the last handler that this process has declared, by topic and queue."""


def declare(topic: str, queue: str, handler: object) -> HandlerIdentity:
    """Return the identity of a queue's handler, and note it for `objects_of`."""
    bound = [value for value in _bound_to(handler) if not _is_engine(value)]
    texts = list(islice((text for it in bound for text in _texts(it, DEPTH)), VALUES_MAX))
    values = _digest(repr(texts), 4) if texts else ""  # short, since a value may be a password
    objects = tuple(it if isinstance(it, _PLAIN) else id(it) for it in bound)
    _DECLARED[topic, queue] = objects
    return HandlerIdentity(name_of_handler(handler), values, objects)


def objects_of(topic: str, queue: str) -> tuple[object, ...] | None:
    """Return what a queue's handler is bound to; None if this process has declared none."""
    return _DECLARED.get((topic, queue))


def name_of_handler(handler: object) -> str:
    """Return a name by which a handler is recognised in another version of its program."""
    while isinstance(handler, partial):
        handler = handler.func
    named = handler if hasattr(handler, "__qualname__") else type(handler)
    name = f"{getattr(named, '__module__', '')}.{getattr(named, '__qualname__', '')}"
    if isinstance(named, FunctionType) and named.__name__ == "<lambda>":
        name += repr((named.__code__.co_names, named.__code__.co_freevars))
    return _digest(name, 16)


def _digest(text: str, size: int) -> str:
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=size).hexdigest()


def _bound_to(handler: object) -> list[object]:
    if isinstance(handler, partial):
        return [*_bound_to(handler.func), *handler.args, *handler.keywords.values()]
    if not isinstance(handler, FunctionType):
        return [getattr(handler, "__self__", handler)]
    inner = inspect.unwrap(handler)  # a decorator's wrapper always has a closure
    if not isinstance(inner, FunctionType):
        return _bound_to(inner)
    bound = [*(inner.__defaults__ or ()), *(inner.__kwdefaults__ or {}).values()]
    for cell in inner.__closure__ or ():
        with suppress(ValueError):  # a variable that has no value yet
            bound.append(cell.cell_contents)
    if inner.__name__ == "<lambda>":  # lambdas have no names, and may differ only in these
        bound += [value for value in inner.__code__.co_consts if isinstance(value, _PLAIN)]
    return bound


def _is_engine(value: object) -> bool:
    return type(value).__name__ == "StreamingEngine"  # also the blocking one


def _texts(value: object, depth: int) -> Iterator[str]:
    if isinstance(value, _PLAIN):
        yield repr(value)
    elif isinstance(value, type | FunctionType | ModuleType):
        yield value.__name__
    elif depth and not _is_engine(value):
        for part in _parts(value):
            yield from _texts(part, depth - 1)


def _parts(value: object) -> list[object]:
    if isinstance(value, list | tuple):
        return list(value[:VALUES_MAX])
    if isinstance(value, dict):
        return list(islice(value.values(), VALUES_MAX))
    slots = getattr(type(value), "__slots__", ())
    attributes = getattr(value, "__dict__", {})
    return [*attributes.values(), *(getattr(value, name, None) for name in slots)]
