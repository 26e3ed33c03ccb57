"""The base of small values that are made for every log entry or request.

A named tuple or a dataclass runs Python code to make an instance, which takes five times as long.
"""

from collections.abc import Iterator
from typing import Any, Self

from msgspec import Struct, structs


class Value(Struct, order=True):
    """Fields that are declared, unpacked, compared and replaced like those of a named tuple.

    A value can change, so it is no key for a set or a dict; `tuple(value)` is.
    """

    def __iter__(self) -> Iterator[Any]:
        return iter(structs.astuple(self))

    def __getitem__(self, index: int | slice) -> Any:
        return structs.astuple(self)[index]

    def _replace(self, **changes: Any) -> Self:
        return structs.replace(self, **changes)
