"""Reads the parameters of a user's function, whose annotations may name what is not defined.

A type may be defined later in the module, or imported only for type checkers. Python's own defaults
raise `NameError` then. Here such an annotation becomes a `ForwardRef`.
"""

from __future__ import annotations

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from typing import Any


def signature(function: Callable[..., object], follow_wrapped: bool = True) -> inspect.Signature:
    return inspect.signature(
        function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
    )


def annotations_of(function: Callable[..., object]) -> dict[str, Any]:
    return get_annotations(function, format=Format.FORWARDREF)
