"""The partitions, offsets and times of a topic to which the conditions of a query limit a scan.

Arrow does not show the parts of an expression. But it shows whether one can be true where another
holds, to pass over the files of a data set, and bisection finds the bounds with that.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.dataset as ds
from pyarrow import fs

_FAR: Final = 2**50
"""Beyond all offsets, and all times in milliseconds, that conditions are likely to name."""


class Bounds(NamedTuple):
    """The bounds of the records that can meet the conditions. None: there is no bound."""

    partitions: frozenset[int] | None = None
    first_offset: int | None = None
    end_offset: int | None = None
    first_ms: int | None = None
    end_ms: int | None = None


def named_in(condition: Any, names: Iterable[str]) -> list[str]:
    """The columns that a condition uses, and perhaps a few more."""
    text = "" if condition is None else str(condition)
    return [name for name in names if re.search(rf"(?<!\w){re.escape(name)}(?!\w)", text)]


def bounds_of(
    condition: Any, schema: Any, partitions: Iterable[int], built_in: Mapping[str, str]
) -> Bounds:
    """built_in: the built-in value of each such column."""
    named = {built_in[column]: column for column in named_in(condition, built_in)}
    form = ds.IpcFileFormat()
    files = fs.LocalFileSystem()

    def is_possible(where: Any) -> bool:
        part = form.make_fragment("never-opened", files, partition_expression=where)
        return any(ds.FileSystemDataset([part], schema, form, files).get_fragments(condition))

    def limits(name: str) -> tuple[int | None, int | None]:
        if name not in named:
            return None, None
        column = ds.field(named[name])
        kind = schema.field(named[name]).type
        first = bisect_left(
            range(_FAR), True, key=lambda n: is_possible(column <= pa.scalar(n, kind))
        )
        end = bisect_left(
            range(_FAR), True, key=lambda n: not is_possible(column >= pa.scalar(n, kind))
        )
        return first or None, None if end == _FAR else end

    chosen = None
    if "partition" in named:
        column = ds.field(named["partition"])
        kind = schema.field(named["partition"]).type
        chosen = frozenset(n for n in partitions if is_possible(column == pa.scalar(n, kind)))
    return Bounds(chosen, *limits("offset"), *limits("time"))
