"""Lets Arrow parse many payloads into columns, in threads that leave the interpreter free.

The rule it protects: it gives the values that `shapes.fitted` gives, or none at all.
"""

from __future__ import annotations

from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json as pj

from aegis_cluster.query.shapes import EXACT, arrow_type

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from aegis_cluster.query.rows import Slices
    from aegis_cluster.query.shapes import Shape

T = TypeVar("T")
R = TypeVar("R")

_THREADS: Final = 3
"""More would wait for the one that takes batches apart."""


class Parser:
    """For these names among the known fields. misses_none: a payload may have no unknown one."""

    def __init__(
        self, known: Mapping[str, Shape], names: Sequence[str], *, misses_none: bool
    ) -> None:
        self._wanted = {name: known[name] for name in names}
        # Arrow passes over unknown fields at every depth, or at none.
        self._is_strict = misses_none or any(map(_has_objects, self._wanted.values()))
        shapes = known if self._is_strict else self._wanted
        self._options = pj.ParseOptions(
            pa.schema((name, arrow_type(shape)) for name, shape in shapes.items()),
            unexpected_field_behavior="error" if self._is_strict else "ignore",
        )

    def columns(self, values: Slices) -> list[Any] | None:
        """None unless all payloads are objects that fit."""
        if not self._wanted and not self._is_strict:
            return []
        with suppress(ValueError):
            lines = pa.py_buffer(values.object_lines())
            at_once = pj.ReadOptions(use_threads=False, block_size=len(lines) + 1)
            table = pj.read_json(pa.BufferReader(lines), at_once, self._options)
            table.validate(full=True)  # that text is UTF-8
            columns = [table[name].combine_chunks() for name in self._wanted]
            if len(table) == len(values.sizes) and all(map(_fits, columns, self._wanted.values())):
                return columns
        return None


def _has_objects(shape: Shape) -> bool:
    return _has_objects(shape[0]) if type(shape) is list else type(shape) is dict


def _fits(array: Any, shape: Shape) -> bool:
    """Check what the array's type does not say."""
    if array.null_count == len(array):
        return True
    if type(shape) is list:
        return _fits(array.flatten(), shape[0])
    if type(shape) is dict:
        return bool(shape) and all(map(_fits, array.flatten(), shape.values()))
    if shape is float:
        return bool(pc.all(pc.less(pc.abs(array), float(EXACT.stop))).as_py())
    return shape is not None


def in_threads(work: Callable[[T], R], items: Iterable[T]) -> Iterator[tuple[T, R]]:
    """Each item with its result, in order. Only a few are taken in advance."""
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
