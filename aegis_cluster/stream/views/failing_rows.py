"""Finds the rows at which the query of a view fails, which DuckDB's errors do not name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import duckdb

from aegis_cluster.query.trees import error_message_of
from aegis_cluster.stream.views import syntax
from aegis_cluster.stream.views.compiler import point_to
from aegis_cluster.stream.views.failures import RESOURCE_ERRORS
from aegis_cluster.stream.views.relations import renamed

if TYPE_CHECKING:
    from aegis_cluster.stream.views.query_plan import QueryPlan


def failing_rows(plan: QueryPlan) -> dict[int, int]:
    """Return, by input, the sequence number of a row that is enough for the failure.

    It halves the rows of one table after the other, which takes about twice as long as the query.
    An error that needs several rows of a table, such as an overflowing sum, gets none of them.
    """
    query = _Query(plan)
    if (error := query.error({})) is None:
        return {}
    found: dict[int, range] = {}
    for side in sorted(
        range(len(plan.sources)), key=lambda position: -plan.sources[position].table.size
    ):
        if query.error({**found, side: range(0)}) == error:
            continue
        numbers = range(plan.sources[side].table.end)
        while len(numbers) > 1:
            middle = len(numbers) // 2
            halves = numbers[middle:], numbers[:middle]
            failing = (half for half in halves if query.error({**found, side: half}) == error)
            numbers = next(failing, range(0))
        if numbers:
            found[side] = numbers
    return {side: numbers[0] for side, numbers in found.items()}


class _Query:
    """The query of a view, over any part of its tables."""

    def __init__(self, plan: QueryPlan) -> None:
        self._plan = plan
        queries = {name: syntax.query_of(text) for name, text in plan.view.queries}
        for side, (path, _) in enumerate(plan.named_inputs):
            for query in queries.values():
                point_to(query, path, f"#input{side}")
        self._definitions = []
        for number, name in enumerate([*queries]):
            self._definitions.append(f'"#view{number}" AS ({syntax.sql_of(queries.pop(name))})')
            for query in queries.values():
                point_to(query, [name], f"#view{number}")

    def error(self, parts: Mapping[int, range]) -> str | None:
        """Return DuckDB's error, if the query fails.

        parts: the sequence numbers of the rows to use, for some inputs.
        """
        inputs = []
        for side, (_, source) in enumerate(self._plan.named_inputs):
            rows = source.relation.rows()
            if (numbers := parts.get(side)) is not None:
                within = f"sequence >= {numbers.start} AND sequence < {numbers.stop}"
                rows = f"({self._plan.sources[side].rows_where(within)})"
            inputs.append(f'"#input{side}" AS NOT MATERIALIZED ({renamed(rows, source.columns)})')
        definitions = ", ".join([*inputs, *self._definitions])
        last = f'"#view{len(self._definitions) - 1}"'
        try:
            self._plan.tables.run(f"WITH {definitions} SELECT max(hash(*COLUMNS(*))) FROM {last}")
        except duckdb.Error as error:
            if isinstance(error, RESOURCE_ERRORS):
                raise
            return error_message_of(error)
        return None
