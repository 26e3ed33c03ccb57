"""Leaves out tests that cannot run with compiled modules.

Compiled code calls its own functions directly, its classes cannot be changed, and it checks the
types of arguments. So a test that replaces a part of it, or passes a stand-in, needs the modules as
Python. This plugin does nothing unless `AEGIS_COMPILED` is set.
"""

from __future__ import annotations

import os
import re
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import limits, versions
from tests.tiers import does_not_apply

if TYPE_CHECKING:
    from collections.abc import Generator

COMPILED = "AEGIS_COMPILED" in os.environ
"""Whether the hot modules are compiled, as in the tier `compiled`."""
_NEEDS_PYTHON = (
    r"aegis_cluster\S+ object expected; got (tuple\[int, )?(tests\.|types\.SimpleNamespace)"
    r"|^'\w+' object attribute '\w+' is read-only$"
)
"""Errors that only tests cause."""
_PLAIN = pytest.MonkeyPatch.setattr


def is_compiled(target: Any) -> bool:
    """Whether a module, a class, or the class of an object is compiled."""
    if isinstance(target, ModuleType):
        return not getattr(target, "__file__", ".py").endswith(".py")
    return hasattr(target, "__mypyc_attrs__")


def _setattr(patch: pytest.MonkeyPatch, target: Any, *arguments: Any, **options: Any) -> None:
    if is_compiled(target) or target in (limits, versions):
        does_not_apply("it replaces a part of a compiled module, or a constant built into one")
    _PLAIN(patch, target, *arguments, **options)


if COMPILED:
    pytest.MonkeyPatch.setattr = _setattr


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Skip tests that pass a stand-in for a compiled class, or replace a method of an object."""
    try:
        return (yield)
    except (TypeError, AttributeError) as error:
        if COMPILED and re.search(_NEEDS_PYTHON, str(error)):
            does_not_apply(str(error))
        raise
