"""Describes the call of a step's function: the type of its result, and a digest of its arguments.

Arguments are not stored, so they may be any objects. One that is no data counts by its class.
"""

from __future__ import annotations

import hashlib
import inspect
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.background.task_queue.function import TaskFunction
from aegis_cluster.background.task_queue.model_fields import without_defaults
from aegis_cluster.background.task_queue.signature import TaskSignature
from aegis_cluster.basics import signatures
from aegis_cluster.client.tasks.signals import checked_name
from aegis_cluster.client.user_functions import is_generator
from aegis_cluster.errors import Misuse
from aegis_cluster.wire.copies import SCALARS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from aegis_cluster.wire.messages.workflows import EntryKind

SIGNATURES_KEPT: Final = 10_000
FORMER_NAMES_MAX: Final = 16
_SIGNATURES: Final[dict[object, TaskSignature]] = {}


def former_names(renamed_from: str | Sequence[str] | None) -> tuple[str, ...]:
    """Check the argument `renamed_from`. Raises `Misuse`."""
    if renamed_from is None:
        return ()
    names = renamed_from if isinstance(renamed_from, list | tuple) else [renamed_from]
    if len(names) > FORMER_NAMES_MAX:
        raise Misuse(f"renamed_from has {len(names)} names; give at most {FORMER_NAMES_MAX}.")
    return tuple([checked_name(name, "renamed_from") for name in names])  # type: ignore[arg-type]


class Arguments:
    """Those of a step or a spawn. Raises `Misuse` for a wrong name or function."""

    def __init__(
        self,
        kind: EntryKind,
        name: str,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
    ) -> None:
        checked_name(name)
        if not callable(function) or is_generator(function):
            if inspect.iscoroutine(function):
                function.close()
            raise Misuse(
                f"The {kind} {name!r} has {function!r:.60} as its function. Give the function"
                f" itself, and then its arguments: job.{kind}({name!r}, charge, order)."
            )
        while isinstance(function, partial):
            args = (*function.args, *args)
            kwargs = {**function.keywords, **kwargs}
            function = function.func
        if kwargs:
            with suppress(TypeError, ValueError):  # the call will say what is wrong
                bound = signatures.signature(plain(function)).bind(*args, **kwargs)
                args = bound.args
                kwargs = bound.kwargs
        self._values = [*args, *sorted(kwargs.items())] if kwargs else args
        self._are_constant = SCALARS.issuperset(map(type, self._values))
        whole = given = _digest(self._values)
        if not self._are_constant:
            with suppress(RecursionError):
                given = _digest([*map(without_defaults, self._values)])
        self.digests = whole, b"" if given == whole else given
        """The `arguments` and `given` of a `Call`."""

    def have_changed(self) -> bool:
        return not self._are_constant and _digest(self._values) != self.digests[0]


def signature_of(function: Callable[..., Any]) -> TaskSignature:
    """Return what converts the results of a function. Raises `Misuse`."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, TaskFunction):
        return function.signature
    inner = inspect.unwrap(function)
    inner = getattr(inner, "__func__", inner)
    if not (inspect.isfunction(inner) and hasattr(function, "__annotate__")):
        return signature_of(_untyped)
    # Functions that are defined within a workflow are new objects in each attempt.
    result = signatures.annotations_of(function).get("return")
    key = (inner.__code__, id(inner.__globals__), id(result))
    if (signature := _SIGNATURES.get(key)) is None:
        signature = TaskSignature(function, function.__name__)
        signature.check_result()
        if len(_SIGNATURES) >= SIGNATURES_KEPT:
            _SIGNATURES.clear()
        _SIGNATURES[key] = signature
    return signature


def _untyped() -> Any:
    """Stands for a callable without annotations."""


def plain(function: Callable[..., Any]) -> Callable[..., Any]:
    return function.__wrapped__ if isinstance(function, TaskFunction) else function


def _as_data(value: object) -> object:
    if isinstance(value, PurePath):
        return str(value)
    if callable(dump := getattr(type(value), "model_dump", None)):
        return dump(value, exclude_unset=True)
    return type(value).__name__


_ENCODE: Final = msgspec.msgpack.Encoder(enc_hook=_as_data, order="sorted").encode


def _digest(values: Sequence[object]) -> bytes:
    digest = hashlib.blake2b(digest_size=12)
    for value in values:
        digest.update(_encoded(value))
    return digest.digest()


def _encoded(value: object) -> bytes:
    try:
        return _ENCODE(value)
    except TypeError, ValueError, OverflowError, RecursionError:
        pass
    with suppress(RecursionError):
        if isinstance(value, dict):  # with keys that are no texts
            return b"".join(sorted(_encoded(key) + _encoded(item) for key, item in value.items()))
        if isinstance(value, list | tuple):
            return b"".join(map(_encoded, value))
    return _ENCODE(hex(value) if isinstance(value, int) else type(value).__name__)
