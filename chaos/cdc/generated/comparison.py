"""Names the keys in which a feed differs from the tables."""

from __future__ import annotations

import json
from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from chaos.cdc.generated.statements import MARKS, Contents

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from chaos.cdc.feed_tables import FeedTables, Row

SHOWN_MAX: Final = 5
"""The most rows of each side that are shown for a table."""


def differences(feed_tables: FeedTables, tables: Mapping[str, Contents]) -> dict[str, list[str]]:
    """Lines about each table that differs. A table that is gone must have no rows in the feed."""
    fed = feed_tables.rows()
    lines = {
        name: _lines(fed.get(name, []), tables.get(name, Contents([], [], has_exact_columns=True)))
        for name in sorted(fed.keys() | tables.keys())
        if name.rpartition(".")[2] != MARKS
    }
    return {name: said for name, said in lines.items() if said}


def _lines(fed: Sequence[tuple[Row, Row]], table: Contents) -> list[str]:
    key_columns = next((list(key) for key, _ in fed if key), [])

    def described(row: Row) -> tuple[str, str]:
        # A column that was added without a value is missing in older rows.
        whole = dict.fromkeys(table.columns) | dict(row)
        names = sorted(whole if table.has_exact_columns else table.columns)
        key = ", ".join(f"{name}={_text(row.get(name))}" for name in key_columns)
        return key or "none", ", ".join(f"{name}={_text(whole[name])}" for name in names)

    in_feed = Counter(described(row) for _, row in fed)
    in_table = Counter(map(described, table.rows))
    lines = []
    for side, rows in (("feed", in_feed - in_table), ("table", in_table - in_feed)):
        shown = sorted(rows.elements())[:SHOWN_MAX]
        lines += [f"key {key:.100}: only the {side} has {row:.400}" for key, row in shown]
        if rows.total() > len(shown):
            lines.append(f"and {rows.total() - len(shown)} more rows only in the {side}")
    return lines


def _text(value: Any) -> str:
    """A value as text, in which 1, 1.0, True and '1' differ."""
    if isinstance(value, dict):
        return json.dumps(value, sort_keys=True, default=repr)
    if isinstance(value, list):
        return f"[{', '.join(map(_text, value))}]"
    if isinstance(value, datetime) and value.tzinfo is not None:
        return value.astimezone(UTC).isoformat()
    text = repr(value)
    return text if len(text) < 80 else f"{text[:30]}…{len(text)}:{hash(text):x}"
