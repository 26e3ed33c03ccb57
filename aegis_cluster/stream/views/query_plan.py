"""Keeps the result of one view in DuckDB, from the changes of the tables that all views share.

The query is split into relations, each with a table and a delta: the rows that the last change has
removed or added.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import duckdb
import msgspec

from aegis_cluster.basics.text.hints import hint_with_choices
from aegis_cluster.limits import STREAM_PAGE_ROWS
from aegis_cluster.query.trees import error_message_of, nodes_in
from aegis_cluster.stream.common import verbatim
from aegis_cluster.stream.tables.specs import GENERATED_KEY
from aegis_cluster.stream.views import clock, syntax
from aegis_cluster.stream.views.compiler import Compiler, point_to
from aegis_cluster.stream.views.dialects import macros
from aegis_cluster.stream.views.failures import RESOURCE_ERRORS, QueryFailed, ViewError, explained
from aegis_cluster.stream.views.relations import Relation, Tables, in_order
from aegis_cluster.stream.views.scopes import NamedRelation
from aegis_cluster.stream.views.sources import ClockRow, SourceRows
from aegis_cluster.stream.views.values import OutputColumn
from aegis_cluster.wire.view_topics import ANY_DECIMAL, header_of

if TYPE_CHECKING:
    from aegis_cluster.stream.tables.specs import View
    from aegis_cluster.stream.views.sources import SharedTable
    from aegis_cluster.stream.views.values import InputColumn

    Columns = tuple[SharedTable, Sequence[InputColumn]]

LOG = logging.getLogger(__name__)
_MODULUS: Final = 2**64
_A_FAILING_VALUE: Final = "a value that fails"


class ResultRow(NamedTuple):
    """A row of a view.

    weight: -1 if it is removed, 1 if it is added.
    texts: its value for the view's topic.
    """

    weight: int
    row: dict[str, Any]
    texts: bytes


Page = list[ResultRow]


class PlanState(msgspec.Struct):
    """The saved state of a `QueryPlan`.

    relations: a digest of their queries.
    """

    relations: int
    checksum: int
    versions: list[int]
    counts: list[list[int]]


class QueryPlan:
    """The relations of one view. Its methods block, and raise `ViewError`.

    prefix: that of the names of its tables.
    inputs: for each source, its table and the columns that the view reads.
    checksum: of the result's header and rows; None while it has none.
    previous_checksum: the checksum before the last delta; None if the result was computed anew.
    """

    def __init__(
        self,
        connection: Any,
        prefix: str,
        view: View,
        inputs: Sequence[Columns],
        state: PlanState | None = None,
    ) -> None:
        self.view = view
        self.prefix = prefix
        self._inputs = inputs
        self.tables = Tables(connection, prefix)
        self.checksum: int | None = None
        self.previous_checksum: int | None = None
        self._now_ms = 0
        with explained():
            if view.parsers is not None:
                macros.define(connection)
            self._compile("")
            if state is not None and not self._restore(state):
                self._compile_again("")
        self._check_key()

    def _check_key(self) -> None:
        names = [column.name for column in self.results]
        for name in self.view.key:
            if name not in names:
                others = hint_with_choices(name, names).removesuffix(".")
                raise ViewError(f"It has no column {name!r} for its key; {others}")
        if not self.view.key and GENERATED_KEY in names:
            raise ViewError(
                f"Its key is called {GENERATED_KEY}; rename that column, or give it as key="
            )

    @property
    def notes(self) -> list[str]:
        # A relation has a note if it is not fully incremental.
        return [*dict.fromkeys(relation.note for relation in self.relations if relation.note)]

    def _compile_again(self, reason: str) -> None:
        self.tables.drop_all()
        self.checksum = None
        self._compile(reason)

    def _compile(self, reason: str) -> None:
        """Create the relations.

        reason: why the query has to run as a whole, if it has to.
        """
        self._has_failed = bool(reason)
        queries = {name: syntax.query_of(text) for name, text in self.view.queries}
        if not reason and any(
            node.get("class") == "COLLATE" for node in nodes_in([*queries.values()])
        ):
            reason = "COLLATE"  # it holds across the parts of a query, but not across tables
        compiler = Compiler(self.tables, only_whole=reason)
        self.sources = [SourceRows(self.tables, *each) for each in self._inputs]
        self.named_inputs: list[tuple[Sequence[str], NamedRelation]] = [
            (source.path, NamedRelation(rows, [column.name or "#none" for column in rows.wanted]))
            for source, rows in zip(self.view.sources, self.sources, strict=True)
        ]
        self._clock = ClockRow(self.tables) if self.view.refresh_ms else None
        if self._clock is not None:
            self._clock.move(self._now_ms)
            self.named_inputs.append(([clock.TABLE], NamedRelation(self._clock, [clock.COLUMN])))
        for path, source in self.named_inputs:
            name = compiler.define(".".join(path), source)
            for query in queries.values():
                point_to(query, path, name)
        for view in [*queries]:
            source = compiler.source(queries.pop(view))
            name = compiler.define(view, source)
            for query in queries.values():
                point_to(query, [view], name)
        self._result = source.relation
        self.relations = [
            relation for relation in in_order(self._result) if relation not in self.sources
        ]
        needed = {
            each
            for relation in self.relations
            for each in relation.inputs
            if relation.needs_table(each)
        }
        for relation in self.relations:
            if relation not in needed:
                relation.give_up_table()
        self._describe(source)

    def _describe(self, source: NamedRelation) -> None:
        columns = self._result.columns
        types = self.tables.types(f"SELECT {', '.join(columns)} FROM {self._result.name}")
        spelled = {name.lower(): name for name in self.view.key}
        names = [spelled.get(name.lower(), name) for name in source.columns]
        self.results = [*map(OutputColumn.of, names, types, strict=False)]
        kinds = [*map(str, types)]
        for number, parse in self.view.parsers or ():
            self.results[number] = OutputColumn(names[number], "numeric", parse)
            kinds[number] = ANY_DECIMAL if kinds[number] == "VARCHAR" else kinds[number]
        is_translated = self.view.parsers is not None
        for number, name in enumerate(names):
            # Keys are compared by value.
            if is_translated and kinds[number] == "JSON" and name not in self.view.key:
                self.results[number] = self.results[number]._replace(parse=verbatim.document)
        self.header = header_of([*zip(names, kinds, strict=True)])
        self._texts = f"to_json([{', '.join(f'{column}::VARCHAR' for column in columns)}])::VARCHAR"

    # ---- its saved state

    def state(self) -> PlanState | None:
        """Return None if its tables are of no use to the next start."""
        if self.checksum is None or self._has_failed:
            return None
        versions = [source.version for source in self.sources]
        counts = [relation.counts() for relation in self.relations]
        return PlanState(self._outline(), self.checksum, versions, counts)

    def _restore(self, state: PlanState) -> bool:
        if state.relations != self._outline():
            return False
        self.checksum = state.checksum
        for source, version in zip(self.sources, state.versions, strict=True):
            source.version = version
        for relation, counts in zip(self.relations, state.counts, strict=True):
            relation.restore(counts)
        return True

    def _outline(self) -> int:
        queries = [
            (relation.name, relation.everything())
            for relation in self.relations
            if relation is not self._clock
        ]
        return _digest(repr(queries).encode())

    # ---- changes

    @property
    def can_follow(self) -> bool:
        """Whether it has a result, and has missed no delta of its tables."""
        return self.checksum is not None and all(source.can_follow for source in self.sources)

    def set_time(self, now_ms: int) -> None:
        """Move the clock at the next refresh, for a view that uses it."""
        self._now_ms = now_ms
        if self._clock is not None:
            self._clock.move(now_ms)

    def refresh(self) -> None:
        """Bring the result up to date. Raises `QueryFailed` unless the row is known."""
        with explained():
            self._check_values()
        with explained(QueryFailed):
            if self._has_failed and self.checksum is None:
                self._compile_again("")
            try:
                self.follow()
            except duckdb.Error as error:
                # The query itself may never look at the value at which a part has failed.
                # For a translated view, the source database runs the query instead.
                is_final = self._has_failed or self.view.parsers is not None
                if is_final or isinstance(error, RESOURCE_ERRORS):
                    raise
                self._compile_again(_A_FAILING_VALUE)
                self.follow()
                text = "View %s is recomputed at each change until its next start. %s"
                LOG.warning(text, self.view.queries[-1][0], error_message_of(error))

    def _check_values(self) -> None:
        for side, source in enumerate(self.sources):
            if misfit := source.table.misfit(source.wanted):
                number, column, text = misfit
                raise ViewError(column.complaint(text), {side: number})

    def follow(self) -> None:
        """As `refresh`, but raise DuckDB's first error."""
        self.previous_checksum = self.checksum if self.can_follow else None
        self.checksum = None
        self._result.write()
        if self.previous_checksum is None:
            for relation in (*self.sources, *self.relations):
                relation.fill()
            added = self._sum_of(f"(SELECT *, 1 AS w FROM {self._result.rows()})")
            self.checksum = (_digest(self.header) + added) % _MODULUS
            return
        changed: set[Relation] = {source for source in self.sources if source.refresh(())}
        for relation in self.relations:
            may_change = relation is self._clock or not changed.isdisjoint(relation.inputs)
            if may_change and relation.refresh(changed):
                changed.add(relation)
                if relation is not self._result:  # no other one reads it, so it can wait
                    relation.write()
        added = self._sum_of(self._result.delta) if self._result in changed else 0
        self.checksum = (self.previous_checksum + added) % _MODULUS

    def _sum_of(self, rows: str) -> int:
        digest = f"md5_number_lower({self._texts})"  # similar texts often have the same `hash`
        return self.tables.run(f"SELECT coalesce(sum(w * {digest}::HUGEINT), 0) FROM {rows}")

    # ---- results

    def collect_rows(self) -> None:
        """Let `changes` yield all rows of the result."""
        self.previous_checksum = None
        with explained():
            self._result.write()
            self.tables.store(self._result.delta, f"SELECT *, 1 AS w FROM {self._result.rows()}")

    def changes(self) -> Iterator[Page]:
        """Yield the last delta, in the order of its keys, and with the removed rows first."""
        names = [result.name for result in self.results]
        selected = ", ".join(
            map(OutputColumn.selected, self.results, self._result.columns, strict=False)
        )
        query = f"SELECT w, encode({self._texts}), {selected} FROM {self._result.delta}"
        if self.previous_checksum is not None:
            key = [f"c{names.index(name)}" for name in self.view.key]
            order = [*key, *(f"{column}::VARCHAR" for column in key), "w"]  # 1 month = 30 days
            query += f" ORDER BY {', '.join(order)}"
        with explained():
            for batch in self.tables.connection.sql(query).to_arrow_reader(STREAM_PAGE_ROWS):
                weights, values, *arrays = batch.columns
                rows = zip(
                    *map(OutputColumn.values, self.results, arrays, strict=False), strict=True
                )
                named = (dict(zip(names, row, strict=True)) for row in rows)
                yield [
                    *map(ResultRow, weights.to_pylist(), named, values.to_pylist(), strict=False)
                ]


def _digest(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest())
