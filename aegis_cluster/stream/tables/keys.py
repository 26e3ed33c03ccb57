"""Reads the foreign keys and groups of rows, from the arguments of `join` and `group_by`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from aegis_cluster.basics.options import invalid_option
from aegis_cluster.client.user_functions import call_sync, is_async, keep_result
from aegis_cluster.stream.common.ordering import canonical_key
from aegis_cluster.wire.models.kinds import field_getter

if TYPE_CHECKING:
    By = str | Callable[..., Any]


def fields_in(what: str, given: Any) -> tuple[By, ...]:
    """Return the fields and functions of an argument. Raises `ConfigError`."""
    fields = tuple(given) if isinstance(given, list | tuple) else (given,)
    if not fields or not all(isinstance(by, str) or callable(by) for by in fields):
        raise invalid_option(
            what, given, "the name of a field, a function of the row, or several of them"
        )
    if any(map(is_async, fields)):
        raise invalid_option(what, given, "functions that are not async")
    return fields


def columns_in(what: str, given: Any) -> tuple[str, ...]:
    """Return the names in an argument. Raises `ConfigError`."""
    names = tuple(given) if isinstance(given, list | tuple) else (given,)
    if not all(isinstance(name, str) for name in names) or len({*names}) < len(names):
        raise invalid_option(what, given, "the name of a column, or several different ones")
    return names


def described(fields: Sequence[By]) -> str:
    return ", ".join(by if isinstance(by, str) else "a function" for by in fields)


def route_reader(
    fields: Sequence[By],
    key_names: Sequence[str],
    match: Callable[[Any], Any] = canonical_key,
    *,
    with_key: bool = False,
) -> Callable[[Any, Any], Any]:
    """Return a function of a key and its row that gives the value of one field, or a tuple."""
    first, *others = readers = [_reader(by, key_names, with_key) for by in fields]
    if not others:
        return lambda key, row: match(first(key, row))
    return lambda key, row: match([read(key, row) for read in readers])


def _reader(by: By, key_names: Sequence[str], with_key: bool) -> Callable[[Any, Any], Any]:
    if not isinstance(by, str):
        if with_key:
            return lambda key, row: call_sync(keep_result, by, key, row)
        return lambda _, row: call_sync(keep_result, by, row)
    get = field_getter(by)

    def read(key: Any, row: Any) -> Any:
        try:
            return get(row)
        except KeyError, TypeError, AttributeError:
            if by not in key_names:
                raise
        return key[key_names.index(by)] if len(key_names) > 1 else key

    return read
