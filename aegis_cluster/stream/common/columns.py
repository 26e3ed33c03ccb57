"""Holds the records of a task as columns.

An operator handles a whole batch at a time, so a record costs one call of the user's function and
no object of ours. Functions may also get whole columns: as lists, or as an Arrow table. Arrow is
imported only when a processor uses it.
"""

from __future__ import annotations

import importlib
import importlib.util
from collections.abc import Callable, Iterable, Sequence
from itertools import compress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.options import invalid_option
from aegis_cluster.errors import ConfigError
from aegis_cluster.stream.common.ordering import canonical_key
from aegis_cluster.wire.copies import copy_for_reader
from aegis_cluster.wire.json_batches import Fields
from aegis_cluster.wire.models.kinds import fields_of, is_model

if TYPE_CHECKING:
    WindowBounds = tuple[int, int]
    Headers = dict[str, str | bytes]

FORMS: Final = ("list", "dict", "arrow")
UNREADABLE_VALUE: Final = object()


def column_of(values: list[Any], name: str) -> list[Any]:
    """Return a field of each value. It is `UNREADABLE_VALUE` where reading it might fail, or run a
    function of the application."""
    kind: Any = type(values[0]) if values else dict
    if issubclass(kind, Fields):  # partly decoded values; then all are of this type
        return list(map(kind.getters[name], values))
    if is_model(kind) and not hasattr(kind, "__getitem__") and name in fields_of(values[0]):
        return [
            getattr(v, name, UNREADABLE_VALUE) if type(v) is kind else UNREADABLE_VALUE
            for v in values
        ]
    return [
        value.get(name, UNREADABLE_VALUE) if type(value) is dict else UNREADABLE_VALUE
        for value in values
    ]


class Columns:
    """Records of one task. All lists have the same length.

    times: event times, in milliseconds since 1970.
    marks: the task's event-time watermark after each record was read.
    origins: for each record, the offset in the task's source of the record that it was made from,
        in rising order.
    windows: (start, end) of the window whose result the record is; None if it is not the result of
        a window.
    headers: None if no step needs them.
    """

    __slots__ = ("headers", "keys", "marks", "origins", "times", "values", "windows")

    def __init__(
        self,
        keys: list[Any],
        values: list[Any],
        times: list[int],
        marks: list[int],
        origins: list[int],
        windows: list[WindowBounds | None] | None = None,
        headers: list[Headers | None] | None = None,
    ) -> None:
        self.keys = keys
        self.values = values
        self.times = times
        self.marks = marks
        self.origins = origins
        self.windows = windows
        self.headers = headers

    def __len__(self) -> int:
        return len(self.values)

    @classmethod
    def empty(cls) -> Columns:
        return cls([], [], [], [], [])

    def add(
        self,
        key: Any,
        value: Any,
        time: int,
        mark: int,
        origin: int,
        window: WindowBounds | None = None,
        headers: Headers | None = None,
    ) -> None:
        """Append a record."""
        if self.windows is None and window is not None:
            self.windows = [None] * len(self.values)
        if headers or self.headers is not None:
            self.headers = self.headers or [None] * len(self.values)
            self.headers.append(headers)
        self.keys.append(key)
        self.values.append(value)
        self.times.append(time)
        self.marks.append(mark)
        self.origins.append(origin)
        if self.windows is not None:
            self.windows.append(window)

    def extend(
        self, keys: list[Any], values: list[Any], times: list[int], mark: int, origins: list[int]
    ) -> None:
        """Append records that have one watermark, and neither windows nor headers."""
        self.keys += keys
        self.values += values
        self.times += times
        self.marks += [mark] * len(values)
        self.origins += origins
        if self.windows is not None:
            self.windows += [None] * len(values)
        if self.headers is not None:
            self.headers += [None] * len(values)

    def metadata(self, index: int) -> tuple[WindowBounds | None, Headers | None]:
        """Return the window and the headers of a record, as `add` takes them."""
        window = None if self.windows is None else self.windows[index]
        return window, None if self.headers is None else self.headers[index]

    def window_at(self, index: int) -> tuple[Any, int, int] | None:
        """Return key, start and end of the window whose result the record at this index is, or
        None."""
        window = None if self.windows is None else self.windows[index]
        return None if window is None else (self.keys[index], *window)

    def with_values(self, values: list[Any]) -> Columns:
        """Return the same records with other values."""
        return Columns(
            self.keys, values, self.times, self.marks, self.origins, self.windows, self.headers
        )

    def copied(self) -> Columns:
        """Return the same records with copied values."""
        return self.with_values(list(map(copy_for_reader, self.values)))

    def _each(self, change: Callable[[list[Any]], list[Any]]) -> Columns:
        """Return records whose lists are made from these."""
        return Columns(
            change(self.keys),
            change(self.values),
            change(self.times),
            change(self.marks),
            change(self.origins),
            None if self.windows is None else change(self.windows),
            None if self.headers is None else change(self.headers),
        )

    def with_keys(self, keys: list[Any]) -> Columns:
        """Return the same records with other keys, each in the one form of all that equal it."""
        if not {*map(type, keys)} <= {str, int}:
            keys = [*map(_canonical, keys)]
        return Columns(
            keys, self.values, self.times, self.marks, self.origins, self.windows, self.headers
        )

    def with_marks(self, marks: list[int]) -> Columns:
        """Return the same records with other watermarks."""
        return Columns(
            self.keys, self.values, self.times, marks, self.origins, self.windows, self.headers
        )

    def with_headers(self, headers: list[Headers | None]) -> Columns:
        """Return the same records with other headers."""
        return Columns(
            self.keys, self.values, self.times, self.marks, self.origins, self.windows, headers
        )

    def chosen(self, wanted: Iterable[Any]) -> Columns:
        """Return the records for which `wanted` has a true value."""
        mask = list(wanted)
        return self._each(lambda column: list(compress(column, mask)))

    def taken(self, indexes: Sequence[int]) -> Columns:
        """Return the records at these indexes, which may repeat."""
        return self._each(lambda column: [column[index] for index in indexes])


def joined(parts: Sequence[Columns]) -> Columns:
    """Merge records in the order of their origins. Records of one origin stay in the order of the
    parts."""
    if len(parts) == 1:
        return parts[0]
    has_windows = any(part.windows is not None for part in parts)
    whole = Columns([], [], [], [], [], [] if has_windows else None)
    for part in parts:
        whole.keys += part.keys
        whole.values += part.values
        whole.times += part.times
        whole.marks += part.marks
        whole.origins += part.origins
        if whole.windows is not None:
            whole.windows += part.windows or [None] * len(part)
    if any(part.headers for part in parts):
        whole.headers = [found for part in parts for found in part.headers or [None] * len(part)]
    order = sorted(range(len(whole)), key=whole.origins.__getitem__)
    return whole.taken(order)


def check_form(form: str) -> None:
    """Check the name of a form. Raises `ConfigError` for an unknown form, and if pyarrow is
    missing."""
    if form not in FORMS:
        raise invalid_option("columns", form, ", ".join(map(repr, FORMS)))
    if form == "arrow" and importlib.util.find_spec("pyarrow") is None:
        raise ConfigError("columns = 'arrow' needs pyarrow: pip install pyarrow.", key="columns")


def as_columns(values: list[Any], form: str) -> Any:
    """Return values as a list, a dict of lists, or a `pyarrow.Table`. A field that a record lacks
    is None."""
    if form == "list":
        return values
    if any(map(is_model, set(map(type, values)))):
        values = [fields_of(value) if is_model(type(value)) else value for value in values]
    if form == "dict":
        names = dict.fromkeys(name for value in values for name in value)
        return {name: [value.get(name) for value in values] for name in names}
    return importlib.import_module("pyarrow").Table.from_pylist(values)


def from_columns(columns: Any, form: str) -> Sequence[Any]:
    """Return the values from a result in the form of `as_columns`."""
    if form == "list":
        return columns  # type: ignore[no-any-return]  # the caller counts them
    if form == "dict":
        rows = zip(*columns.values(), strict=True)
        return [dict(zip(columns, row, strict=True)) for row in rows]
    rows_of_table: list[Any] = columns.to_pylist()
    return rows_of_table


def _canonical(key: Any) -> Any:
    try:
        return canonical_key(key)
    except TypeError:  # a step that stores it reports that, with its record
        return key
