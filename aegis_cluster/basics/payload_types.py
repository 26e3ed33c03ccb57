"""The type variables by which type checkers know a reader's payloads.

Their default is `Any`, so that a program without `type=` is checked as it was. Python 3.11 has no
such defaults, but type checkers have `typing_extensions` built in.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeAlias

NO_TYPE: Final[Any] = None
"""The default of `type=`. Type checkers would take a plain None for the type of the payloads."""

if TYPE_CHECKING:
    from typing_extensions import TypeForm, TypeVar

    PayloadT = TypeVar("PayloadT", default=Any, covariant=True)
    ModelT = TypeVar("ModelT", default=Any)
    TypeOf: TypeAlias = TypeForm[ModelT]
    """The value of `type=`: a class, or an expression such as `Order | None`."""
else:
    from typing import TypeVar

    PayloadT = TypeVar("PayloadT", covariant=True)
    ModelT = TypeVar("ModelT")
