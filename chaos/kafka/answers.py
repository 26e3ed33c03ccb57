"""Responses as plain values, and the places in which two of them differ."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.kafka.errors import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

ABSENT: Final = "absent"
_FREE: Final = frozenset({"error_message", "batch_index_error_message", "throttle_time_ms"})
"""Each broker has its own words, and its own pace."""
_NAMES: Final = {code.value: code.name for code in ErrorCode}


def code_name(code: int) -> str:
    return _NAMES.get(code, f"ERROR_{code}")


def plain(value: Any, *without: str) -> Any:
    """A response as dicts and lists, with the names of its error codes. without: fields whose
    values each broker may choose."""
    if isinstance(value, msgspec.Struct):
        return {
            name: code_name(item) if name.endswith("error_code") else plain(item, *without)
            for name, item in msgspec.structs.asdict(value).items()
            if name not in _FREE and name not in without
        }
    if isinstance(value, list | tuple):
        return [plain(item, *without) for item in value]
    return bytes(value) if isinstance(value, memoryview) else value


def has_code(value: Any, codes: Collection[int]) -> bool:
    """Whether a response has one of these error codes, at any depth."""
    if isinstance(value, msgspec.Struct):
        return any(
            item in codes if name.endswith("error_code") else has_code(item, codes)
            for name, item in msgspec.structs.asdict(value).items()
        )
    return isinstance(value, list | tuple) and any(has_code(item, codes) for item in value)


def unequal(ours: Any, kafkas: Any, path: str = "") -> Iterator[str]:
    """Describe each place in which two plain values differ."""
    if isinstance(ours, list) and isinstance(kafkas, list):
        ours, kafkas = dict(enumerate(ours)), dict(enumerate(kafkas))
    if isinstance(ours, dict) and isinstance(kafkas, dict):
        for key in ours | kafkas:
            yield from unequal(ours.get(key, ABSENT), kafkas.get(key, ABSENT), f"{path}/{key}")
    elif ours != kafkas:
        yield f"{path or '/'} is {ours!s:.200} here, {kafkas!s:.200} in Kafka"
