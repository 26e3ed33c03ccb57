"""Implements the steps of a task that have no state, and the base class of all steps.

A step runs one operator. `process` takes a batch of one of its inputs, and passes the results to
the next steps. `finish` ends the batch and reports the event time. Steps are finished in the order
of the topology."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, compress, groupby
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.client.user_functions import (
    ResultHandler,
    call,
    call_each,
    collect,
    copy_result,
    copy_results,
    discard_result,
    keep_result,
    result_as_bool,
)
from aegis_cluster.databases.errors import error_line
from aegis_cluster.errors import AegisError, Misuse, SourceError
from aegis_cluster.stream.common.columns import Columns, as_columns, from_columns, joined
from aegis_cluster.stream.common.pool import mapped
from aegis_cluster.stream.errors import ProcessingFailed
from aegis_cluster.stream.node_specs import FlatMap
from aegis_cluster.stream.record import Record

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.topology import Node

_FAILED: Final = object()


class StateCache(Protocol):
    """A cache of a step's state."""

    def flush(self) -> object:
        """Write all changes to the store."""


class Step:
    """Runs one operator in one task."""

    adds_delay = 0
    """The most milliseconds by which its results may be behind its own watermark."""
    counts_states = False
    """Whether it counts each state that it changes in `Output.states`, to size commits."""
    needs_rows = True
    needs_records = False
    """Whether it gets decoded rows by `process`, and stored records by `take_records`."""
    row_weight = 1
    """The number of rows for which each of `rows_from` counts."""

    def __init__(self, node: Node, context: Context) -> None:
        self.node = node
        self.context = context
        self.next: dict[int, list[tuple[Step, int]]] = {}
        """For each output, the steps that follow, with the number of their input."""
        self.delay = 0
        """The number of milliseconds by which its watermark is behind the task's."""
        self.caches: list[StateCache] = []
        """The caches of its state, in the order in which they are written."""
        self.shifts: list[int] = []
        """For each input, the milliseconds by which its watermarks are ahead of this step's."""
        self.has_metadata = node.number in context.topology.with_metadata

    async def process(self, batch: Columns, index: int) -> None:
        """Process records of input `index`."""
        raise NotImplementedError

    async def prepare(self) -> None:
        """Get ready for `take_records`, before the same records come as rows."""

    async def take_records(self, records: Any) -> None:
        """Process the `Records` of its source, as they are stored."""
        raise NotImplementedError

    async def finish(self, mark: int) -> None:
        """End a batch.

        mark: this step's watermark.
        """

    async def close(self) -> None:
        """Send the results that wait for event time, because the input has ended."""

    async def pause(self) -> None:
        """End a run whose input may go on later."""

    def count_open(self) -> int:
        """Return the number of windows, timers and records whose results wait for event time."""
        return 0

    def due_times(self) -> tuple[int, int] | None:
        """Return its watermarks at which the first and the last of these results are due."""
        return None

    def metadata(self, batch: Columns, index: int) -> tuple[Any, ...]:
        """Return this record's window and headers for `Columns.add`, if a later step needs them."""
        return batch.metadata(index) if self.has_metadata else ()

    def flush(self) -> None:
        """Write cached state to the store."""
        for cache in self.caches:
            cache.flush()

    def query(self, key: Any) -> Any:
        """Return the state for a key, or None."""
        return None

    async def rows_from(self, low: bytes, count: int) -> list[tuple[bytes, Any]]:
        """Return the next encoded keys of a table, each with its row or None. All changes have to
        be in the store."""
        raise NotImplementedError

    def batch_for(self, follower: Step, batch: Columns) -> Columns:
        """Return its records in the form that a following step gets."""
        return batch

    async def emit(self, batch: Columns, output: int = 0) -> None:
        """Pass records to the steps that follow. Each gets its own copy of the values, because
        users' functions may change them."""
        if not len(batch):
            return
        followers = self.next.get(output, ())
        for count, (step, index) in enumerate(followers, 1):
            given = self.batch_for(step, batch if count == len(followers) else batch.copied())
            shift = step.shifts[index]
            if shift:
                given = given.with_marks([mark - shift for mark in batch.marks])
            await step.process(given, index)

    @contextmanager
    def only_along(self, edges: Collection[tuple[int, int]]) -> Iterator[None]:
        """Let records from this step reach only these inputs of later steps."""
        wiring = {self: self.next}
        waiting = [self]
        for step in waiting:
            step.next = {
                output: [
                    (later, side) for later, side in all_ if (later.node.number, side) in edges
                ]
                for output, all_ in step.next.items()
            }
            for later, _ in chain.from_iterable(step.next.values()):
                if later not in wiring:
                    wiring[later] = later.next
                    waiting.append(later)
        try:
            yield
        finally:
            for step, outputs in wiring.items():
                step.next = outputs


class FunctionCaller:
    """Calls a user's function, plain or async, for each record, and handles its errors."""

    def __init__(
        self,
        step: Step,
        function: Callable[..., Any],
        use: ResultHandler,
        *,
        with_key: bool = False,
    ) -> None:
        self._step = step
        self._function = function
        self._use = use
        self._with_key = with_key
        self._with_record = getattr(step.node.spec, "with_record", False)

    async def over(self, batch: Columns) -> tuple[Columns, list[Any]]:
        """Call the function for each record. Returns the records for which it succeeded, and its
        results."""
        items: Sequence[Any] = batch.values
        if self._with_record:
            items = [Record(batch, index) for index in range(len(batch))]
            batch = batch.with_headers([record.headers for record in items])
        results: list[Any] = []
        has_failed = False
        while len(results) < len(items):
            try:
                first = len(results)
                keys = batch.keys[first:] if self._with_key else None
                await call_each(self._use, self._function, keys, items[first:], results)
            except Exception as error:  # noqa: BLE001 - whatever the user's function raises
                self._step.context.failed_at(self._step.node, batch, len(results), error)
                results.append(_FAILED)
                has_failed = True
        if not has_failed:
            return batch, results
        good = [result is not _FAILED for result in results]
        return batch.chosen(good), list(compress(results, good))


def _use_in(spec: Any) -> ResultHandler:
    """Return what a step does with the results of its function."""
    if isinstance(spec, FlatMap):
        return copy_results
    if spec.apply is Columns.chosen:
        return result_as_bool
    replacing = Columns.with_values, Columns.with_keys
    return copy_result if spec.apply in replacing else discard_result


class CallStep(Step):
    """Calls a user's function for each record."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        with_key = getattr(node.spec, "with_key", False)
        self._caller = FunctionCaller(
            self, node.spec.function, _use_in(node.spec), with_key=with_key
        )

    async def process(self, batch: Columns, index: int) -> None:
        batch, results = await self._caller.over(batch)
        if self.node.spec.is_sink:
            self.context.count("written", len(batch))
        await self.emit(self.node.spec.apply(batch, results))


class FlatMapStep(CallStep):
    """Replaces each value by any number of values."""

    async def process(self, batch: Columns, index: int) -> None:
        batch, results = await self._caller.over(batch)
        indexes: list[int] = []
        values: list[Any] = []
        for row, new in enumerate(results):
            values += new
            indexes += [row] * len(new)
        await self.emit(batch.taken(indexes).with_values(values))


class MapBatchesStep(Step):
    """Replaces the values of a whole batch at a time."""

    async def process(self, batch: Columns, index: int) -> None:
        """Process records of input `index`. They succeed or fail together."""
        spec = self.node.spec
        try:
            result = await call(keep_result, spec.function, as_columns(batch.values, spec.columns))
            values = await collect(from_columns(result, spec.columns))
            if len(values) != len(batch):
                raise Misuse(f"map_batches() got {len(values)} values for {len(batch)} records.")
        except Exception as error:  # noqa: BLE001 - whatever the user's function raises
            for origin in dict.fromkeys(batch.origins):
                self.context.failed(self.node, origin, error)
            return
        await self.emit(batch.with_values(values))


class WriteRowsStep(Step):
    """Writes rows to a database."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._caller = FunctionCaller(
            self, node.spec.target.row, copy_result, with_key=not node.spec.with_record
        )

    async def process(self, batch: Columns, index: int) -> None:
        """Process records of input `index`. Raises `ProcessingFailed` if the database rejects all
        rows alike, because skipping the records would lose them."""
        batch, rows = await self._caller.over(batch)
        if not rows:
            return
        try:
            refused = await self.context.write_rows(self.node.spec.target, rows)
        except Exception as error:
            if isinstance(error, AegisError) and not isinstance(error, SourceError):
                raise  # of the cluster, so the worker decides
            raise ProcessingFailed(
                f"{self.node.name} cannot write to its database: {type(error).__name__}:"
                f" {error_line(error)}.",
                step=self.node.name,
            ) from error
        self.context.count("written", len(rows) - len(refused))
        for row, why in refused.items():
            self.context.failed_at(self.node, batch, row, why)


class PooledMapStep(Step):
    """Replaces values by a function that runs in other processes."""

    async def process(self, batch: Columns, index: int) -> None:
        spec = self.node.spec
        outcomes = await mapped(spec.function, batch.values, spec.processes)
        for origin, key, (_, error) in zip(batch.origins, batch.keys, outcomes, strict=True):
            if error is not None:
                self.context.failed(self.node, origin, error, key=key)
        good = batch.chosen(error is None for _, error in outcomes)
        await self.emit(good.with_values([value for value, error in outcomes if error is None]))


class BranchStep(Step):
    """Sends each record to the output of the first condition that is true."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._callers = [
            FunctionCaller(self, condition, result_as_bool) for condition in node.spec.conditions
        ]

    async def process(self, batch: Columns, index: int) -> None:
        for output, caller in enumerate(self._callers):
            batch, matches = await caller.over(batch)
            await self.emit(batch.chosen(matches), output)
            batch = batch.chosen(not is_match for is_match in matches)
        await self.emit(batch, len(self._callers))


class GatheringStep(Step):
    """A step with several inputs, which collects a batch and processes it in the order of
    reading."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._parts: list[tuple[int, Columns]] = []

    async def process(self, batch: Columns, index: int) -> None:
        self._parts.append((index, batch))

    def take(self) -> tuple[Columns, list[int]]:
        """Return all collected records, and the input of each."""
        parts = sorted(self._parts, key=lambda part: part[0])
        self._parts = []
        if not parts:
            return Columns.empty(), []
        numbered = [batch.with_values([(i, v) for v in batch.values]) for i, batch in parts]
        whole = joined(numbered)
        sides = [side for side, _ in whole.values]
        return whole.with_values([value for _, value in whole.values]), sides


class MergeStep(GatheringStep):
    """Merges several streams."""

    async def finish(self, mark: int) -> None:
        """Pass on the collected batch."""
        whole, _ = self.take()
        await self.emit(whole)


class SendStep(Step):
    """Sends records to a topic."""

    async def process(self, batch: Columns, index: int) -> None:
        self.context.send(self.node, index, batch)


class SendInOrderStep(GatheringStep):
    """Sends the records of both inputs of a join to its topic, in the order of reading."""

    async def finish(self, mark: int) -> None:
        """Send the collected batch."""
        if len(self._parts) == 1:
            self.context.send(self.node, *self._parts.pop())
        whole, sides = self.take()
        for side, indexes in groupby(range(len(sides)), sides.__getitem__):
            self.context.send(self.node, side, whole.taken(list(indexes)))
