"""The type variables by which type checkers know a reader's payloads.

Their default is `Any`, so that a program without `type=` needs no annotations.
"""

from __future__ import annotations

from typing import Any, Final, TypeForm, TypeVar

NO_TYPE: Final[Any] = None
"""The default of `type=`. Type checkers would take a plain None for the type of the payloads."""

PayloadT = TypeVar("PayloadT", default=Any, covariant=True)
ModelT = TypeVar("ModelT", default=Any)

type TypeOf[T] = TypeForm[T]
"""The value of `type=`: a class, or an expression such as `Order | None`."""
