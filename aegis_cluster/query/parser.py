"""Lets Arrow parse many payloads into columns, in threads that leave the interpreter free.

The rule it protects: it gives the values that `shapes.to_arrow_value` gives, or none at all.

A field's `InferredType` is a Python type, a declared `Scalar`, or a list, tuple or dict of shapes
for an array, map or object.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json as pj

from aegis_cluster.query.scalars import CONVERSION_ERRORS, Scalar, exact_as_floats
from aegis_cluster.query.shapes import arrow_type

if TYPE_CHECKING:
    from aegis_cluster.query.rows import BinaryColumn
    from aegis_cluster.query.shapes import InferredType


_THREADS: Final = 3
"""More threads would wait for the one that takes batches apart."""


class Parser:
    """A parser for these names among the known fields.

    misses_none: a payload may have no unknown one.
    others: nor may payloads that match this pattern.
    """

    def __init__(
        self,
        known: Mapping[str, InferredType],
        names: Sequence[str],
        *,
        misses_none: bool,
        others: str | None = None,
    ) -> None:
        self._wanted = {name: known[name] for name in names}
        self._others = others
        # Arrow passes over unknown fields at every depth, or at none.
        self._is_strict = misses_none or any(map(_has_objects, self._wanted.values()))
        self._strict = _options(known, "error")
        self._lenient = _options(self._wanted, "ignore")

    @property
    def may_need_all(self) -> bool:
        """Whether it fails at fields that are not wanted, unless it knows them."""
        return self._is_strict

    def columns(self, values: BinaryColumn) -> dict[str, Any] | None:
        """Return the columns, or None unless all payloads are objects that fit."""
        with suppress(*CONVERSION_ERRORS):
            lines = values.object_lines()
            if self._others and not self._is_strict and _matches(lines, self._others):
                self._is_strict = True
            at_once = pj.ReadOptions(use_threads=False, block_size=len(lines) + 1)
            options = self._strict if self._is_strict else self._lenient
            table = pj.read_json(pa.BufferReader(lines), at_once, options)
            table.validate(full=True)  # that text is UTF-8
            if not table.num_columns or len(table) == len(values.sizes):
                wanted = self._wanted.items()
                return {name: _typed(table[name].combine_chunks(), shape) for name, shape in wanted}
        return None


def _options(shapes: Mapping[str, InferredType], at_others: str) -> Any:
    schema = pa.schema((name, arrow_type(shape, in_json=True)) for name, shape in shapes.items())
    return pj.ParseOptions(schema, unexpected_field_behavior=at_others)


def _matches(lines: Any, pattern: str) -> bool:
    ends = pa.array([0, len(lines)], pa.int32()).buffers()[1]
    whole = pa.Array.from_buffers(pa.binary(), 1, [None, ends, lines])
    return bool(pc.match_substring_regex(whole, pattern)[0].as_py())


def _has_objects(shape: InferredType) -> bool:
    return _has_objects(shape[0]) if type(shape) is list else type(shape) in (dict, tuple)


def _typed(array: Any, shape: InferredType) -> Any:
    """Convert declared types, and check what the array's type does not say."""
    if array.null_count == len(array):
        return pa.nulls(len(array), arrow_type(shape))
    if type(shape) is Scalar:
        return shape.column(array)
    if type(shape) is list:
        items = _typed(array.values, shape[0])
        return pa.ListArray.from_arrays(array.offsets, items, mask=array.is_null())
    if shape == {}:
        return pc.if_else(array.is_valid(), "{}", None)
    if type(shape) is dict:
        parts = list(map(_typed, array.flatten(), shape.values(), strict=False))
        return pa.StructArray.from_arrays(parts, list(shape), mask=array.is_null())
    if shape is None or type(shape) is tuple:
        raise ValueError("its type is not known, or Arrow does not parse it")
    return exact_as_floats(array) if shape in (int, float) else array


def in_turn[T, R](work: Callable[[T], R], items: Iterable[T]) -> Iterator[tuple[T, R]]:
    """As `in_threads`, in this thread."""
    return ((item, work(item)) for item in items)


def in_threads[T, R](work: Callable[[T], R], items: Iterable[T]) -> Iterator[tuple[T, R]]:
    """Yield each item with its result, in order. Only a few are taken in advance."""
    pool = ThreadPoolExecutor(_THREADS, "aegis-sql")
    begun: deque[Future[tuple[T, R]]] = deque()
    try:
        for item in items:
            begun.append(pool.submit(lambda given: (given, work(given)), item))
            while begun and (begun[0].done() or len(begun) > 2 * _THREADS):
                yield begun.popleft().result()
        while begun:
            yield begun.popleft().result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
