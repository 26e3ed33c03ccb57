"""Finds the parameters that a function's decorators supply, such as a database session.

`functools.wraps` gives a wrapper the signature of the function inside it, so only the wrapper's
code shows which arguments a caller leaves out.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from inspect import Parameter, Signature
from itertools import pairwise
from types import FunctionType
from typing import Final

from aegis_cluster.basics import signatures

_POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def without_supplied(function: Callable[..., object]) -> Signature:
    """Return the signature without the parameters that a decorator appears to supply."""
    signature = signatures.signature(function)
    wrappers = list(_wrappers(function))
    for wrapper in wrappers:
        own = signatures.signature(wrapper, follow_wrapped=False).parameters
        is_explicit = not any(parameter.kind in VARIADIC for parameter in own.values())
        if is_explicit and own.keys() <= signature.parameters.keys():
            return signature.replace(parameters=[signature.parameters[name] for name in own])
    leading = sum(map(_prepended_arguments, wrappers))
    keywords = {text for wrapper in wrappers for text in _strings(wrapper)}
    has_varargs = any(p.kind is p.VAR_POSITIONAL for p in signature.parameters.values())
    kept = []
    follows_keyword = False
    for index, parameter in enumerate(signature.parameters.values()):
        if index < leading and parameter.kind in _POSITIONAL:
            continue
        if parameter.name in keywords and parameter.kind not in VARIADIC:
            follows_keyword = not has_varargs
        elif follows_keyword and parameter.kind in _POSITIONAL:
            kept.append(parameter.replace(kind=Parameter.KEYWORD_ONLY))
        else:
            kept.append(parameter)
    return signature.replace(parameters=kept)


def hides_function(function: Callable[..., object]) -> bool:
    """Whether this is the wrapper of a decorator that lacks `functools.wraps`."""
    inner = inspect.unwrap(function)
    kinds = [parameter.kind for parameter in signatures.signature(function).parameters.values()]
    takes_anything = bool(kinds) and all(kind in VARIADIC for kind in kinds)
    return takes_anything and any(map(inspect.isfunction, closure_of(inner)))


def closure_of(function: object) -> Iterator[object]:
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the variable is not assigned yet
            yield cell.cell_contents


def _wrappers(function: object) -> Iterator[FunctionType]:
    while hasattr(function, "__wrapped__"):
        if isinstance(function, FunctionType):
            yield function
        function = function.__wrapped__


def _prepended_arguments(wrapper: FunctionType) -> int:
    """Count the arguments that a wrapper adds in a call such as `function(session, *args)`."""
    code = wrapper.__code__
    if not code.co_flags & inspect.CO_VARARGS:
        return 0
    varargs = code.co_varnames[code.co_argcount + code.co_kwonlyargcount]
    counts = (
        (built.arg or 0) - code.co_argcount
        for built, loaded in pairwise(dis.get_instructions(wrapper))
        if built.opname == "BUILD_LIST" and loaded.argval == varargs
    )
    return max([0, *counts])


def _strings(wrapper: FunctionType) -> Iterator[str]:
    """Yield the texts in a wrapper, among which are the keywords that it passes."""
    for constant in (*wrapper.__code__.co_consts, *closure_of(wrapper)):
        for item in constant if isinstance(constant, tuple) else (constant,):
            if isinstance(item, str):
                yield item
