"""The fingerprints of release 0.7, which describe bytecode.

The first start after an upgrade computes them once more. If one equals the stored one, the code is
the same, and its new fingerprint is stored. They are a stored format, so no result may change.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final

from aegis_cluster.basics.fingerprints.members import (
    class_of,
    is_a,
    model_defaults,
    namespace_of,
)
from aegis_cluster.basics.fingerprints.walker import FingerprintScope, Walker, fingerprint

VERSION: Final = f"v2 {sys.implementation.cache_tag} "


def fingerprint_07(value: object, reach: FingerprintScope, holders: tuple[type, ...] = ()) -> str:
    return VERSION + _Walker07.digest_of(value, reach, holders, None)


def renewed(stored: str, value: object, reach: FingerprintScope) -> str:
    """Return the present fingerprint of a value if release 0.7 has stored that of the same value.
    Otherwise return the stored one. One from another Python equals none, so it counts as an
    edit."""
    if stored.startswith(VERSION) and stored == fingerprint_07(value, reach):
        return fingerprint(value, reach)
    return stored


class _Walker07(Walker):
    def _code(self, function: FunctionType, given: Mapping[str, Any]) -> list[object]:
        return self._bytecode(function, given)

    def _parts(self, value: Any) -> Iterable[object]:
        if is_a(value, BuiltinFunctionType):
            return [value.__qualname__, self.digest(value.__self__)]
        return super()._parts(value)

    def _name_of(self, function: FunctionType) -> str:
        return function.__qualname__

    def _library_object(self, value: Any) -> list[object]:
        wrapped = None if is_a(value, type) else namespace_of(value).get("__wrapped__")
        return [class_of(value).__name__, self.digest(wrapped)]

    def _declared(self, kind: type) -> list[Any]:
        return model_defaults(kind)

    def _class_members(self, kind: type, members: Mapping[str, Any]) -> list[tuple[str, str]]:
        return self._members(kind, members)
