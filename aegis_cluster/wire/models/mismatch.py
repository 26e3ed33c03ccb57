"""The reason why JSON does not fit a type, in the same form for all libraries."""

from __future__ import annotations

import re
from typing import Final

import msgspec

_MISSING: Final = re.compile(r"Object missing required field `(.*)`")


class Mismatch(Exception):
    """JSON does not fit a type.

    path: where in the value, such as ".lines[0].price"; empty for the whole.
    """

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(reason, path)
        self.reason = reason
        self.path = path

    @classmethod
    def of(cls, error: Exception) -> Mismatch:
        """Convert an error of msgspec, or of a model's own checks."""
        if isinstance(error, Mismatch):
            return error
        if not isinstance(error, msgspec.DecodeError):
            return cls(f"{type(error).__name__}: {error}")
        reason, _, path = str(error).partition(" - at `$")
        if missing := _MISSING.fullmatch(reason):
            return cls("it is missing", f"{path.removesuffix('`')}.{missing[1]}")
        return cls(reason, path.removesuffix("`"))

    def within(self, step: str) -> Mismatch:
        return Mismatch(self.reason, step + self.path)

    def __str__(self) -> str:
        reason = self.reason.rstrip(".")
        return f"field `{self.path.removeprefix('.'):.200}`: {reason}" if self.path else reason
