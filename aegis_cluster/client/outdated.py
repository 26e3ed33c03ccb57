"""Refuses the lines of a program that this release no longer accepts.

A program stops at the first one. Under `aegis plan` it goes on, so that the plan names them all.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Final, ParamSpec, TypeVar

from aegis_cluster.errors import ConfigError
from aegis_cluster.host.python_internals import calling_frame

P = ParamSpec("P")
T = TypeVar("T")

_COLLECTING: Final[list[list[str]]] = []


def calling_line() -> str:
    """Return the line of the application that is calling this package: `shop.py, line 7`."""
    frame = calling_frame()
    assert frame is not None
    while frame.f_back and (
        str(frame.f_globals.get("__name__")).startswith("aegis_cluster.")
        or frame.f_code.co_qualname.startswith("__create_fn__")  # of a dataclass
    ):
        frame = frame.f_back
    return f"{os.path.basename(frame.f_code.co_filename)}, line {frame.f_lineno}"


def refuse_line(text: str, key: str) -> None:
    """Raise `ConfigError` for the calling line, unless a plan collects them."""
    if not _COLLECTING:
        raise ConfigError(text, key=key)
    _COLLECTING[-1].append(f"{calling_line()}: {text}")


@contextmanager
def collecting_lines() -> Iterator[list[str]]:
    _COLLECTING.append([])
    try:
        yield _COLLECTING[-1]
    finally:
        _COLLECTING.pop()


def removed_option(name: str, why: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Let a function say why it no longer has a keyword."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def checked(*args: P.args, **options: P.kwargs) -> T:
            if name in options:
                del options[name]
                refuse_line(f"Leave {name}= out: {why}.", name)
            return function(*args, **options)

        return checked

    return decorate
