"""Stores the error of a step. The workflow only ever gets it back from storage.

Nothing is unpickled. Attributes keep their classes, and one that cannot be stored becomes `Lost`.
"""

from __future__ import annotations

import importlib
from contextlib import suppress
from functools import reduce
from typing import TYPE_CHECKING, Any, Final, NoReturn

import msgspec
from msgspec.msgpack import Ext, decode, encode

from aegis_cluster.client.subscriptions.failures import in_one_line
from aegis_cluster.client.tasks.ids import id_named
from aegis_cluster.errors import Misuse, TaskCancelled, TaskExpired, TaskFailed, WorkflowChanged
from aegis_cluster.wire.messages.tasks import State, name_in
from aegis_cluster.wire.messages.workflows import STORED_ERROR, StoredError
from aegis_cluster.wire.task_records import Failure

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.workflows import Address, Entry

VALUE_BYTES_MAX: Final = 64_000
"""A larger argument or attribute of an error is lost."""
TEXT_CHARS_MAX: Final = 1_000
_PLAIN: Final = (type(None), bool, int, float, str, bytes)
_COLLECTIONS: Final = (tuple, set, frozenset)
_TYPED: Final = 1
"""The extension of MessagePack that holds the path of a class and the data of its object."""


class Lost:
    """Stands for a value of an error that could not be stored. It can only be printed."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text

    def __getattr__(self, name: str) -> Lost:
        if name.startswith("_"):
            raise AttributeError(name)
        return Lost(f"{self._text}.{name}")

    def _refuse(self, *_: object) -> NoReturn:
        raise Misuse(
            f"The workflow uses {self._text:.100} of a step's error, which cannot be stored. Catch"
            " the error in the step, and raise one that has the data which the workflow needs."
        )

    __bool__ = __eq__ = __hash__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse
    __call__ = __getitem__ = __iter__ = __int__ = __float__ = _refuse


def encode_line(error: BaseException) -> bytes:
    """Encode an error that only operators will see."""
    return encode(StoredError(in_one_line(error), [], [], {}))


def encode_error(error: BaseException) -> bytes:
    """Raises `Misuse` for an error that would not come back."""
    data = _encode_error(error)
    try:
        rebuild_error(data)
    except WorkflowChanged:
        raise Misuse(
            f"A step has failed with an error that cannot be stored: {in_one_line(error)}. Catch it"
            " in the step, and raise another one."
        ) from error
    return data


def _encode_error(error: BaseException) -> bytes:
    classes = [_path_of(kind) for kind in type(error).__mro__ if issubclass(kind, Exception)]
    # Unlike `args`, this has the file name of an `OSError`.
    arguments = _builtin_base(type(error)).__reduce__(error)[1]
    attributes = {name: _small(value) for name, value in vars(error).items()}
    return encode(StoredError(in_one_line(error), classes, [*map(_small, arguments)], attributes))


def rebuild_error(data: bytes) -> Exception:
    """Return an error of the stored class. Raises `WorkflowChanged`."""
    stored = STORED_ERROR.decode(data)
    kind = _class_at(stored.classes[0], Exception)
    try:
        arguments = _unpacked(stored.arguments)
        # Its own `__init__` may take other arguments than those that it passes on.
        error: Exception = kind.__new__(kind, *arguments)
        _builtin_base(kind).__init__(error, *arguments)
        vars(error).update(_unpacked(stored.attributes))
    except (TypeError, ValueError) as cause:
        why = f"The stored error {stored.line!r:.200} does not fit its class: {cause}"
        raise WorkflowChanged(why) from cause
    return error


def _small(value: object) -> object:
    with suppress(OverflowError, RecursionError, UnicodeError):
        if len(encode(packed := _packed(value))) <= VALUE_BYTES_MAX:
            return packed
    return _lost(value)


def _packed(value: Any) -> object:
    kind = type(value)
    if kind in _PLAIN:
        return value
    if kind is list:
        return list(map(_packed, value))
    if kind is dict and all(type(key) is str for key in value):
        return {key: _packed(item) for key, item in value.items()}
    if kind in _COLLECTIONS or kind is dict:
        return _typed(kind, _packed(list(value.items() if kind is dict else value)))
    if isinstance(value, Exception):
        return _typed(Exception, _encode_error(value))
    with suppress(Exception):  # comparing runs the application's code
        if msgspec.convert(data := msgspec.to_builtins(value), kind) == value:
            return _typed(kind, data)
    return _lost(value)


def _lost(value: object) -> Ext:
    text = type(value).__name__
    with suppress(Exception):
        text = str(value)[:TEXT_CHARS_MAX].encode(errors="replace").decode()
    return _typed(Lost, text)


def _typed(kind: type, data: object) -> Ext:
    return Ext(_TYPED, encode([_path_of(kind), data]))


def _unpacked(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_unpacked, value))
    if isinstance(value, dict):
        return {key: _unpacked(item) for key, item in value.items()}
    if not isinstance(value, Ext):
        return value
    path, data = decode(value.data)
    kind = _class_at(path, object)
    if kind in (*_COLLECTIONS, dict, Lost):
        return kind(_unpacked(data))
    return rebuild_error(data) if kind is Exception else msgspec.convert(data, kind)


def _builtin_base(kind: type) -> Any:
    return next(base for base in kind.__mro__ if base.__module__ == "builtins")


def _path_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _class_at(path: str, base: type) -> Any:
    """Return the class with a path, or else the only one with its name. Raises
    `WorkflowChanged`."""
    parts = path.split(".")
    for length in range(len(parts) - 1, 0, -1):
        # A step may have imported it. Importing `__main__` of a package would run a program.
        if "<locals>" not in parts and "__main__" not in parts[1:]:
            with suppress(ImportError, AttributeError):
                module = importlib.import_module(".".join(parts[:length]))
                found = reduce(getattr, parts[length:], module)
                if isinstance(found, type) and issubclass(found, base):
                    return found
    # Of several classes with one path, as after a reload, the newest one counts.
    loaded = {_path_of(kind): kind for kind in _subclasses(base) if kind.__name__ == parts[-1]}
    if path in loaded or len(loaded) == 1:
        return loaded.get(path) or loaded.popitem()[1]
    raise WorkflowChanged(
        f"This run has stored an error with the class {path}, which the code no longer has. Keep"
        " that name, for example as an alias of the new class."
    )


def _subclasses(base: type) -> list[type]:
    found = [base]
    seen: set[int] = set()
    for kind in found:
        direct: list[type] = type.__subclasses__(kind)
        new = [each for each in direct if id(each) not in seen]
        seen.update(map(id, new))
        found += new
    return found


# ---- children


def id_of(child: Address) -> str:
    return id_named(child.topic, name_in(child.key))


def error_of_child(report: Entry) -> Exception:
    """Return what `join` raises for a child that has ended without a result."""
    child = id_of(report.children[0])
    if report.name == State.CANCELLED:
        return TaskCancelled(f"The child {child} was cancelled or purged.", id=child)
    if not (report.name == State.FAILED or (report.name == State.UNKNOWN and report.value)):
        why = f"The child {child} has expired, or its message or topic was skipped or removed."
        return TaskExpired(why, id=child)
    error, trace, error_class = Failure.decode(report.value)
    details = {"id": child, "error": error, "traceback": trace, "error_class": error_class}
    failure = TaskFailed(f"The child {child} has failed: {error}", **details)
    if trace:
        failure.add_note(f"In its worker:\n{trace.rstrip()}")
    return failure
