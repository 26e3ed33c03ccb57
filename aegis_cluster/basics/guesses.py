"""Answers a name that other products use with the one that does the job here."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn


def guesses(**right: str) -> Callable[[Any, str], NoReturn]:
    """Return a `__getattr__` for a class. Its error names the right way for these guesses."""

    def missing(self: Any, name: str) -> NoReturn:
        hint = f"; use {right[name]}" if name in right else ""
        text = f"{type(self).__name__!r} object has no attribute {name!r}{hint}"
        raise AttributeError(text, name=name, obj=self)

    return missing
