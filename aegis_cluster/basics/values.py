"""The base of small values that are made for every frame or request.

A named tuple or a dataclass runs Python code to make an instance, which takes five times as long.
"""

from collections.abc import Iterator
from typing import Any, Self

from msgspec import Struct, structs


class Value(Struct):
    """Fields that are declared, unpacked and replaced like those of a named tuple."""

    def __iter__(self) -> Iterator[Any]:
        return iter(structs.astuple(self))

    def _replace(self, **changes: Any) -> Self:
        return structs.replace(self, **changes)
