"""Runs a view in its source's dialect: by its translation if it can, or else by the source.

The translation is the query in DuckDB's SQL, which is maintained incrementally. Its guards fail at
values for which it may be wrong. A plan is provisional until the source database has answered. To
*follow* is to maintain the result by the translation; a view is *computed* while the source
database runs the query instead.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import UnsupportedPayload
from aegis_cluster.stream.common import verbatim
from aegis_cluster.stream.node_specs import WriteTable
from aegis_cluster.stream.tables.logged import outputs_to_tables
from aegis_cluster.stream.views.dialects.answers import AnswerRows
from aegis_cluster.stream.views.dialects.hiding import ReadsHidden
from aegis_cluster.stream.views.dialects.macros import guard_in
from aegis_cluster.stream.views.dialects.recomputation import Recomputation, SourceOutcome
from aegis_cluster.stream.views.dialects.session import SourceAnswer
from aegis_cluster.stream.views.failures import QueryFailed, ViewError
from aegis_cluster.stream.views.step import ViewReading, ViewStep

if TYPE_CHECKING:
    from aegis_cluster.stream.common.columns import Columns
    from aegis_cluster.stream.operators.steps import Step
    from aegis_cluster.stream.views.database import Examples
    from aegis_cluster.stream.views.dialects.source_query import SourceQuery, ViewPlan

LOG = logging.getLogger(__name__)
FOLLOW_AGAIN_MS = 30_000
"""A translation that has failed is tried again at the first change after this time."""
WORK_PER_ATTEMPT: Final = 20
"""After a slow attempt, it pauses for this many times as long."""


class SourceViewStep(ViewStep):
    """Keeps the result of a query that is written in its source database's dialect."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._query: SourceQuery = self._view.origin
        self._recomputation: Recomputation | None = None
        self._answer: AnswerRows | None = None
        """The source's answer that it has stored."""
        self._cause: ViewError | None = None
        """The failure of its translation."""
        self._follow_at_ms = 0
        self._is_provisional = False
        self._shows_hidden = False
        self._source_plan: ViewPlan | None = None
        self._premises = self._query.premises
        self._confirmed = 0
        self._table_outputs = outputs_to_tables(self.context.topology, self.node)

    def batch_for(self, follower: Step, batch: Columns) -> Columns:
        if follower.node.number in self._table_outputs:
            return batch
        return batch.with_values(verbatim.parsed(batch.values))

    def query(self, key: Any) -> Any:
        return verbatim.parsed(super().query(key))

    def between(self, low: Any, high: Any) -> dict[Any, Any]:
        return {key: verbatim.parsed(row) for key, row in super().between(low, high).items()}

    @property
    def is_due(self) -> bool:
        if self._premises != self._query.premises or self._is_clock_asked:
            return True
        if self._recomputation is None:
            return super().is_due
        return self.is_outdated or self._recomputation.has_outcome

    @property
    def _is_clock_asked(self) -> bool:
        return bool(self._query.outline.varying) and self._confirmed < self._query.confirmed

    @property
    def confirmed(self) -> int:
        asked = self._query.confirmed  # first, since the watch sets it after the premises
        if self._premises == self._query.premises and not self._query.outline.varying:
            self._confirmed = asked
        return self._confirmed

    @property
    def is_computed(self) -> bool:
        return self._recomputation is not None

    @property
    def current_ms(self) -> int | None:
        if self._recomputation is None or not self._query.outline.unfollowed:
            return None
        return self._recomputation.current_ms

    def stop_computing(self) -> None:
        if self._recomputation is not None:
            self._recomputation.close()
            self._recomputation = None
        self._answer = None

    async def reading(self, examples: Examples) -> ViewReading:
        self._premises = self._query.premises
        catalogs = self.context.catalogs or {}
        if self._view.feeds[0] not in catalogs:
            return await super().reading(examples)
        try:
            plan = await self._views.in_thread(self._query.plan, self._view, catalogs)
        except ViewError as error:
            self._shows_hidden = isinstance(error, ReadsHidden)
            return ViewReading(None, problem=str(error))
        self._is_provisional = plan.is_provisional
        self._follow_at_ms = 0
        self.is_outdated |= plan.view is None and plan is not self._source_plan
        self._source_plan = plan
        return ViewReading(plan.view, plan.inputs)

    async def _settle(self) -> None:
        asked = self._query.confirmed
        if self._is_clock_asked:
            self.is_outdated = True
            self._refresh_at_ms = self._retry_at_ms = 0
        has_answered = self._recomputation is not None and self._recomputation.has_outcome
        if self._premises != self._query.premises or (self._is_provisional and has_answered):
            # Have all views planned again.
            self._views.rearrange()
        await super()._settle()
        self._confirmed = asked

    async def _attempt(self) -> None:
        if self._problem:
            if self._shows_hidden and self.has_result:
                nothing = SourceAnswer(self._query.outline.columns, ())
                await self._store_rows(AnswerRows(nothing, self._view.key))
            self._shows_hidden = False
            self.stop_computing()
            self.served = self.requested
            await super()._attempt()
            return
        has_news = self.is_outdated or self._recomputation is None
        self.is_outdated = False
        may_follow = self._failure is not None or self.context.now_ms() >= self._follow_at_ms
        if has_news and self.plan is not None and may_follow and await self._follow():
            return
        if self._recomputation is None:
            view = self._view
            specs = (node.spec for node in self.context.topology.nodes)
            targets = [spec.target.table for spec in specs if isinstance(spec, WriteTable)]
            self._recomputation = Recomputation(
                self.node.name, self._query, view.key, view.refresh_ms, targets
            )
        if has_news:
            self.requested += 1
            self._recomputation.request(self.requested)
        if outcome := self._recomputation.take():
            await self._take_outcome(outcome)

    async def _follow(self) -> bool:
        """Try its translation. Returns whether that has given the result."""
        begun_ms = self.context.now_ms()
        if begun_ms < self._retry_at_ms and self._failure is not None:
            return False
        try:
            await self._update()
        except (ViewError, UnsupportedPayload) as error:
            if self._cause is None:
                text = "View %s is computed by %s for now. %s."
                LOG.warning(text, self.node.name, self._query.title, guard_in(str(error)))
            self._cause = error if isinstance(error, ViewError) else ViewError(str(error))
            now_ms = self.context.now_ms()
            self._follow_at_ms = now_ms + max(
                FOLLOW_AGAIN_MS, WORK_PER_ATTEMPT * (now_ms - begun_ms)
            )
            return False
        if self._cause is not None:
            LOG.info("View %s is incremental again.", self.node.name)
        self.stop_computing()
        self.served = self.requested
        self._cause = self._failure = None
        return True

    async def _take_outcome(self, outcome: SourceOutcome) -> None:
        begun_ms = self.context.now_ms()
        self.served = outcome.request
        try:
            if outcome.rows is None:
                # Where the translation has failed too, it can name the row.
                kind = QueryFailed if isinstance(self._cause, QueryFailed) else ViewError
                raise kind(outcome.error, self._cause.rows if self._cause else None)
            await self._store_rows(outcome.rows)
        except (ViewError, UnsupportedPayload) as error:
            await self._fail(error, begun_ms)
            return
        if self._failure is not None:
            self._failure = None
            LOG.info("View %s follows its sources again.", self.node.name)

    async def _store_rows(self, rows: AnswerRows) -> None:
        earlier = self._answer
        self._answer = None
        if earlier is None or earlier.header != rows.header:
            await self._replace_rows(rows.pages, rows.header)
        else:
            pages = await self._views.in_thread(rows.changes_since, earlier)
            await self._change_rows(pages.__iter__)
        self._answer = rows
