"""Gives parameters the forms that a driver can write. A program's own adapters come first."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from datetime import date
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from aegis_cluster.wire.types import Unchanged, type_of

_PLAIN: Final = frozenset({str, int, float, bool, bytes, type(None)})


def converted(row: Any, convert: Callable[[Any], Any]) -> Any:
    """Convert the parameters of a statement, which are a sequence or a dict."""
    if type(row) is dict:
        return {name: convert(value) for name, value in row.items()}
    if isinstance(row, list | tuple) and not _PLAIN.issuperset(map(type, row)):
        return tuple(map(convert, row))
    return row


def for_sqlite(value: Any) -> Any:
    value_type = type_of(value)
    if value_type is None or value_type.kind in (bytes, Unchanged):
        return value
    adapter = sqlite3.adapters.get((type(value), sqlite3.PrepareProtocol))
    if adapter is not None and getattr(adapter, "__module__", "") != "sqlite3.dbapi2":
        return value
    # Dates and times are written as by Python's own adapters, which are deprecated.
    return str(value) if isinstance(value, date) else value_type.to_text(value)


def for_psycopg2(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(for_psycopg2, value))
    if isinstance(value, UUID):
        from psycopg2.extensions import ISQLQuote, adapters
        from psycopg2.extras import UUID_adapter

        return value if (UUID, ISQLQuote) in adapters else UUID_adapter(value)
    # It would write an infinity as NaN.
    return str(value) if isinstance(value, Decimal) and value.is_infinite() else value
