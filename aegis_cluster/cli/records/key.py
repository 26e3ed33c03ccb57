"""Takes the key of a message from a field of its row."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING

from aegis_cluster.cli.records.table import shortened

if TYPE_CHECKING:
    from aegis_cluster.cli.records.row import Row


class KeyField:
    """Takes the key of each row from one field.

    An empty field means no key, and so does any of `none_values` (data sets write "NA" or "-").
    """

    def __init__(self, field: str | None, none_values: Iterable[str] = ()) -> None:
        self.field = field
        self._none_values = frozenset(none_values) | {""}

    def of(self, row: Row) -> str | None:
        """The key of this row; None for no key."""
        if self.field is None:
            return None
        if not isinstance(row.value, dict):
            raise row.bad("is not an object, so it has no field for the key")
        field = self.field if self.field in row.value else self.field.strip()  # as headers are
        if field not in row.value:
            known = shortened(map(repr, row.value)) or "none"
            raise row.bad(f"has no field {self.field!r} for the key; its fields: {known}")
        key = row.value[field]
        if isinstance(key, bool) or not isinstance(key, str | int | None):
            raise row.bad(
                f"the key {json.dumps(key, default=str)} is neither text nor a whole number"
            )
        text = "" if key is None else str(key)
        return None if text in self._none_values else text
