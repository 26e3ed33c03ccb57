"""Names the right attribute for one that users know from other libraries."""

from __future__ import annotations

from typing import Self


class MistakenAttribute:
    """A missing attribute whose error names the right one. A `__getattr__` instead would slow down
    every attribute of its class."""

    def __init__(self, right: str) -> None:
        self._right = right

    def __set_name__(self, _owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> Self:
        if instance is None:  # for `help` and other tools that list a class
            return self
        raise AttributeError(
            f"{owner.__name__!r} object has no attribute {self._name!r}; use {self._right!r}"
        )
