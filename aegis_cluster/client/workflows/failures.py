"""Stores the error of a step, so that a later attempt takes the same `except` branch.

Nothing is unpickled or imported: an error is rebuilt only as a class that this process has loaded.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from aegis_cluster.client.subscriptions.failures import in_one_line
from aegis_cluster.errors import TaskFailed
from aegis_cluster.wire.messages.workflows import STORED_ERROR, StoredError
from aegis_cluster.wire.task_records import Failure

VALUE_BYTES_MAX: Final = 4_000
"""A larger argument or attribute of an error is left out."""
REPLAYED: Final = (
    "This error is stored, because the workflow has gone on after it. To run the step again, give"
    " it another name."
)


def encode_error(error: BaseException) -> bytes:
    arguments = list(error.args) if _is_plain(list(error.args)) else [_text_of(error)]
    attributes = {name: value for name, value in vars(error).items() if _is_plain(value)}
    classes = [_path_of(kind) for kind in type(error).__mro__ if issubclass(kind, Exception)]
    return msgspec.msgpack.encode(StoredError(in_one_line(error), classes, arguments, attributes))


def rebuild_error(data: bytes) -> Exception:
    """Return an error of the stored class, or else of its nearest base that can be rebuilt."""
    stored = STORED_ERROR.decode(data)
    loaded = _loaded_classes()
    for kind in filter(None, map(loaded.get, stored.classes)):
        with suppress(Exception):
            # Its own `__init__` may take other arguments than those that it passes on.
            error = kind.__new__(kind, *stored.arguments)
            builtin = next(base for base in kind.__mro__ if base.__module__ == "builtins")
            builtin.__init__(error, *stored.arguments)  # type: ignore[misc]
            vars(error).update(stored.attributes)
            str(error)
            error.add_note(REPLAYED)
            return error
    return Exception(stored.line)


def failure_of_child(child_id: str, data: bytes) -> TaskFailed:
    error, trace, error_class = Failure.decode(data)
    details = {"id": child_id, "error": error, "traceback": trace, "error_class": error_class}
    failure = TaskFailed(f"The child {child_id} has failed: {error}", **details)
    if trace:
        failure.add_note(f"In its worker:\n{trace.rstrip()}")
    return failure


def _is_plain(value: object) -> bool:
    """Whether a value is small, and comes back as it is."""
    with suppress(Exception):
        data = msgspec.msgpack.encode(value)
        return len(data) <= VALUE_BYTES_MAX and bool(msgspec.msgpack.decode(data) == value)
    return False


def _text_of(error: BaseException) -> str:
    return in_one_line(error).partition(": ")[2]


def _path_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _loaded_classes() -> dict[str, type[Exception]]:
    """Of several classes with one path, as after a reload, the newest one counts."""
    found = [Exception]
    for kind in found:
        found += type.__subclasses__(kind)
    return {_path_of(kind): kind for kind in found}
