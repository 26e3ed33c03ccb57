"""Distinguishes a reloaded function from another function with the same name."""

from __future__ import annotations

import inspect
from typing import Any

from aegis_cluster.background.task_queue.decorators import closure_of, hides_function
from aegis_cluster.errors import Misuse


class DeclaredName:
    """The function that has a task's name, and the import of its module that has defined it."""

    def __init__(self, function: Any) -> None:
        self.function = function
        self.inner = inspect.unwrap(function)
        self._import = getattr(self.inner, "__globals__", {}).get("__spec__")

    def check_replacement(self, new: DeclaredName, topic: str, name: str) -> None:
        """Raise `Misuse` unless `new` is the same function, or its next version in this process."""
        if self.function == new.function or self._is_redefined_as(new):
            return
        advice = "Give this one another name=."
        if hides_function(new.function):
            advice = "Its decorator hides its name: use functools.wraps there, or give name=."
        raise Misuse(f"{topic} has a task {name} already. {advice}")

    def _is_redefined_as(self, new: DeclaredName) -> bool:
        old_function = self.inner
        new_function = new.inner
        if not (inspect.isfunction(old_function) and inspect.isfunction(new_function)):
            return False
        if inspect.ismethod(self.function) or _path(old_function) != _path(new_function):
            return False
        if old_function.__code__ == new_function.__code__ and _has_same_values(
            old_function, new_function
        ):
            return True
        if "<" in new_function.__qualname__:  # a lambda, or one of many that a function makes
            return False
        file = new_function.__code__.co_filename
        is_interactive = file != old_function.__code__.co_filename or file.startswith("<")
        return is_interactive or self._import is not new._import


def _path(function: Any) -> tuple[str, str]:
    return function.__module__, function.__qualname__


def _has_same_values(old: Any, new: Any) -> bool:
    def identities(function: Any) -> list[int]:
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        return [id(value) for value in (*closure_of(function), *defaults)]

    return identities(old) == identities(new)
