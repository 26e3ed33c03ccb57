"""The fixtures of `pytest_aegis`, for projects that load or import them by this name."""

import pytest_aegis
from pytest_aegis import *  # noqa: F403

__all__ = [
    name
    for name, value in vars(pytest_aegis).items()
    if not name.startswith("_") and getattr(value, "__module__", None) == "pytest_aegis"
]
