"""Turns the reason of a failure into the texts that a dead letter carries."""

from __future__ import annotations

import traceback
from typing import Final

from aegis_cluster.errors import Misuse
from aegis_cluster.limits import (
    GROUP_NAME_CHARS_MAX,
    SUBSCRIPTION_REASON_CHARS_MAX,
    SUBSCRIPTION_TRACE_CHARS_MAX,
)

_CALLING_PACKAGES: Final = ("aegis_cluster", "asyncio", "contextlib")
_GAP: Final = "\n  … left out …\n"


def texts_of(reason: str | BaseException) -> tuple[str, str]:
    """The error in one line, and its traceback; both within their limits."""
    if isinstance(reason, str):
        return _storable(reason)[:SUBSCRIPTION_REASON_CHARS_MAX], ""
    if not isinstance(reason, BaseException):
        raise Misuse(f"reason is {reason!r:.60}; give a string or an exception.")
    trace = _storable(format_traceback(reason))
    if len(trace) > SUBSCRIPTION_TRACE_CHARS_MAX:
        half = (SUBSCRIPTION_TRACE_CHARS_MAX - len(_GAP)) // 2
        trace = trace[:half] + _GAP + trace[-half:]
    return in_one_line(reason)[:SUBSCRIPTION_REASON_CHARS_MAX], trace


def begin_in_users_code(error: BaseException) -> None:
    """Remove the frames by which a worker has called a handler, unless no others are left."""
    entry = error.__traceback__
    while entry is not None:
        package = str(entry.tb_frame.f_globals.get("__name__")).partition(".")[0]
        if package not in _CALLING_PACKAGES:
            BaseException.with_traceback(error, entry)  # a frozen dataclass refuses an assignment
            return
        entry = entry.tb_next


def format_traceback(error: BaseException) -> str:
    """Return Python's text for an error. The simulator replaces this function."""
    return "".join(traceback.format_exception(error))


def class_of(reason: object) -> str:
    """The path of an exception's class; "" for a text."""
    kind = type(reason)
    path = f"{kind.__module__}.{kind.__qualname__}" if isinstance(reason, BaseException) else ""
    return _storable(path)[-GROUP_NAME_CHARS_MAX:]


def in_one_line(error: BaseException) -> str:
    """Return an error as one line, such as "KeyError: 'price'"."""
    try:
        text = _storable(" ".join(str(error)[:SUBSCRIPTION_TRACE_CHARS_MAX].split()))
    except Exception:  # noqa: BLE001 - the `__str__` of a user's class
        text = ""
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def _storable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
