"""Suggestions for values that a call does not accept, for the end of the error message.

A program that passes a table probably means its rows, and one that passes a coroutine its result.
Types are recognised by their methods, so that no other library has to be installed.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Awaitable, Iterable, Mapping
from enum import Enum
from inspect import isroutine
from typing import Any, Final

_TABLES: Final = {
    "to_dicts": "give its rows: df.to_dicts()",  # polars
    "to_pylist": "give its rows: table.to_pylist()",  # pyarrow
    "iterrows": (  # pandas
        'give its rows: df.astype(object).where(df.notna(), None).to_dict("records"), after'
        ' df[name] = df[name].astype("string") for each column of times'
    ),
}
"""The suggestions for tables, by the name of a method that the table has. Here and below, the first
match counts."""
_NUMBERS: Final = {"tolist": "give its .tolist()"}
"""Arrays and numbers of numpy."""
_RECORDS: Final = {
    "_asdict": "give its ._asdict()",  # named tuples
    "model_dump": "give it as a message of its own",  # pydantic
    "__attrs_attrs__": "give attrs.asdict(…) of it",
    "keys": "give dict(…) of it",  # mappings, rows of databases
}
_OTHERS: Final = {
    "isoformat": "give its .isoformat()",
    "total_seconds": "give its .total_seconds()",
    "payload": "give its .payload",
}
_BY_NAME: Final = {
    **dict.fromkeys(("NaTType", "NAType"), "give None"),  # pandas
    **dict.fromkeys(("Decimal", "UUID", "PosixPath", "WindowsPath"), "give str(…) of it"),
}
_BUFFERS: Final = bytes | bytearray | memoryview


def is_series(value: Any) -> bool:
    """Whether a value is a series of values. Text, tables, records and numpy arrays are not:
    iterating over them returns letters, column names, field names and numpy numbers."""
    if not isinstance(value, Iterable) or isinstance(value, Awaitable | str | _BUFFERS):
        return False
    kind = type(value)
    if any(base.__name__ == "ndarray" for base in kind.__mro__):
        array: Any = value
        return bool(array.ndim == 1 and array.dtype == object)
    return hasattr(kind, "tolist") or _suggestion_for(value, _TABLES | _RECORDS) is None


def iterable_hint(value: Any) -> str | None:
    """Suggest how to turn a value into a series, for example "call it"."""
    if isinstance(value, Awaitable):
        return "await it first"
    if isinstance(value, AsyncIterable):
        return "collect it first: [one async for one in …]"
    if isroutine(value):
        return "call it"
    return _suggestion_for(value, _TABLES | _NUMBERS)


def json_hint(value: Any) -> str:
    """Suggest how to replace a value that JSON does not support."""
    kind = type(value)
    advice = (
        _BY_NAME.get(kind.__name__)
        or iterable_hint(value)
        or _suggestion_for(value, _RECORDS | _OTHERS)
    )
    if advice is not None:
        return advice
    if isinstance(value, Enum):
        return "give its .value"
    if isinstance(value, _BUFFERS):
        return "give bytes(…) of it, or text"
    if isinstance(value, Iterable) and not isinstance(value, str):
        return "give list(…) of it"
    return "give text, a number, a list or a dict"


def _suggestion_for(value: object, suggestions: Mapping[str, str]) -> str | None:
    return next(
        (suggestion for method, suggestion in suggestions.items() if hasattr(type(value), method)),
        None,
    )
