"""Says which values of an export to CSV or JSON an import would not give back as they were."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from functools import reduce
from typing import Any

from aegis_cluster.query.results import names_of


class WatchedExport:
    """A result that notes such values while it is written.

    form: "csv" or "json".
    """

    def __init__(self, result: Any, form: str) -> None:
        self.schema = result.schema
        self._result = result
        self._form = form
        self._names = names_of(result)
        self._declared: dict[str, str] = {}
        self._changed: dict[str, None] = {}

    def __iter__(self) -> Iterator[Any]:
        for batch in self._result:
            for name, column in zip(self._names, batch.columns, strict=True):
                if declared := _declaration(column.type):
                    self._declared[name] = declared
                elif not self._keeps(column):
                    self._changed[name] = None
            if self._form == "csv" and all(map(_is_text, self.schema.types)):
                self._note_empty_rows(batch)
            yield batch

    def _note_empty_rows(self, batch: Any) -> None:
        """A row of nulls is marked by quotes, which in a column of text mean an empty text."""
        from pyarrow import compute

        is_empty = reduce(compute.and_, (column.is_null() for column in batch.columns))
        if compute.any(is_empty).as_py():
            self._changed[self._names[0]] = None

    def _keeps(self, column: Any) -> bool:
        from pyarrow import compute, types

        kind = column.type
        if types.is_floating(kind):
            return compute.all(compute.is_finite(column)).as_py() is not False
        return _is_plain(kind) and (self._form == "json" or not kind.num_fields)

    def remarks(self) -> Iterator[str]:
        form = self._form.upper()
        if self._declared:
            options = (shlex.quote(f"{name}={kind}") for name, kind in self._declared.items())
            yield (
                f"{form} has no types for decimals and times. To get them back, give"
                f" `aegis publish` {' '.join(f'--type {option}' for option in options)}."
            )
        if self._changed:
            yield (
                f"{form} cannot hold all values of {', '.join(self._changed)}, so an import would"
                " change them. Use Parquet to keep their types."
            )


def _declaration(kind: Any) -> str | None:
    """The type of `aegis publish --type` that a column needs, if any."""
    from pyarrow import types

    if types.is_decimal(kind) and kind.scale:
        return f"DECIMAL({kind.precision},{kind.scale})"
    if types.is_timestamp(kind) and kind.unit != "ns":
        return "TIMESTAMP"
    return "DATE" if types.is_date(kind) else None


def _is_text(kind: Any) -> bool:
    from pyarrow import types

    return bool(types.is_string(kind) or types.is_large_string(kind))


def _is_plain(kind: Any) -> bool:
    """Whether JSON has this type."""
    from pyarrow import types

    if types.is_struct(kind) or types.is_list(kind) or types.is_large_list(kind):
        return all(_is_plain(kind.field(number).type) for number in range(kind.num_fields))
    is_whole = types.is_integer(kind) or (types.is_decimal(kind) and not kind.scale)
    others = (types.is_floating, types.is_boolean, types.is_null, _is_text)
    return is_whole or any(is_kind(kind) for is_kind in others)
