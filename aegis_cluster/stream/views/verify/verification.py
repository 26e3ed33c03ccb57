"""Compares views, and their tables in a target, with one snapshot of their source.

A difference counts once a second attempt shows one too. A view that the source computes has a
snapshot of its own, so it may lack or have the latest commits. While the source is written to, a
row of such a view counts as different only if it is so in every attempt.

A hold pauses the feed at the snapshot's log position (the cutoff). The hold is exact if the feed
had just the snapshot's transactions, and quiet if nothing else was committed meanwhile.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.cdc.engine import running_connector
from aegis_cluster.cdc.verify.holds import HOLD_S, HoldReport
from aegis_cluster.cdc.verify.probe import InspectorThread
from aegis_cluster.cdc.verify.requests import (
    AdvanceHold,
    BeginHold,
    ConnectorLink,
    EndHold,
    Unanswered,
)
from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import (
    AegisError,
    ProcessingFailed,
    RequestTimeout,
    SourceError,
    SourceUnavailable,
)
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.stream.freshness import Freshness, MaterializedView
from aegis_cluster.stream.views.dialects.source_query import session_class
from aegis_cluster.stream.views.syntax import Unsupported, quoted
from aegis_cluster.stream.views.verify import ties
from aegis_cluster.stream.views.verify.comparison import RowComparison, RowDifference, TextRow
from aegis_cluster.stream.views.verify.stored import PublishedRows
from aegis_cluster.wire.view_topics import view_topic

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.views.dialects.session import SourceAnswer, SourceSession, ViewOutline

ATTEMPTS_MAX: Final = 8
REPEATS_MIN: Final = 4
"""A row has to differ in so many comparisons at different commits to count as wrong."""
CLOCK_WAIT_MS: Final = 60_000
"""The longest wait for a view's next reading of the clock."""
_LOOK_S: Final = 0.02


class CheckedView(NamedTuple):
    """A view to verify.

    query: in the source's SQL, with all that it reads.
    tables: its captured ones.
    refresh_ms: how often it reads the clock.
    is_steady: its result follows from these tables alone.
    """

    name: str
    query: str
    tables: Sequence[str]
    refresh_ms: int | None = None
    is_steady: bool = True

    @classmethod
    def of(cls, name: str, query: str, outline: ViewOutline, refresh_ms: int | None) -> CheckedView:
        is_steady = not (outline.varying or outline.unfollowed)
        return cls(name, query, outline.tables, refresh_ms if outline.varying else None, is_steady)


@dataclass(frozen=True)
class ViewVerdict:
    """The result of a verification for one view.

    rows: the number that the view has.
    of_view: how it differs from the source's answer.
    of_table: how its table in the target differs from the view.
    note: what else there is to know; for `unknown`, the reason.
    """

    name: str
    verdict: Literal["equal", "differs", "unknown"]
    rows: int = 0
    columns: Sequence[str] = ()
    of_view: RowDifference = field(default_factory=RowDifference)
    of_table: RowDifference = field(default_factory=RowDifference)
    note: str = ""

    @property
    def _sides(self) -> dict[str, Sequence[TextRow]]:
        return {
            "only_in_source": self.of_view.missing,
            "only_in_view": self.of_view.extra,
            "missing_in_table": self.of_table.missing,
            "only_in_table": self.of_table.extra,
        }

    def lines(self, rows_max: int) -> Iterator[str]:
        """Yield its note, and some rows of each side that has any."""
        yield from filter(None, [self.note])
        for side, rows in self._sides.items():
            words = side.replace("_in_", " in the ").capitalize()
            for row in rows[:rows_max]:
                pairs = zip(self.columns, row, strict=True)
                values = (f"{name} = {'NULL' if v is None else repr(v[:200])}" for name, v in pairs)
                yield f"{words}: {', '.join(values)}."
            if len(rows) > rows_max:
                yield f"{words}: {len(rows) - rows_max:,} more."

    def as_data(self, rows_max: int) -> dict[str, Any]:
        data = {"view": self.name, "verdict": self.verdict, "rows": self.rows, "note": self.note}
        for side, rows in self._sides.items():
            named = [dict(zip(self.columns, row, strict=True)) for row in rows[:rows_max]]
            data[side] = {"count": len(rows), "rows": named}
        return data


class _Attempt(NamedTuple):
    """One comparison. `is_same_commit` is False if the view may be of another commit."""

    verdict: ViewVerdict
    is_same_commit: bool


class _Database:
    """A session in a thread of its own."""

    def __init__(self, address: str, opened: AsyncExitStack) -> None:
        self.kind = session_class(address)
        self._address = address
        self._thread = InspectorThread("views", self.kind.explanation)
        self._session: SourceSession | None = None
        opened.push_async_callback(self.close)

    async def call(self, method: str, *arguments: Any) -> Any:
        def work() -> Any:
            if self._session is None:
                self._session = self.kind(self._address)
                self._thread.opened.callback(self._session.close)
            return getattr(self._session, method)(*arguments)

        return await self._thread.run(work)

    async def answer(self, query: str) -> SourceAnswer | SourceError:
        try:
            answer: SourceAnswer = await self.call("answer", query)
        except SourceError as error:
            return error
        return answer

    async def unordered_results(self, view: CheckedView) -> frozenset[int]:
        """Ask on another connection, since a translation ends the open transaction."""
        async with AsyncExitStack() as opened:
            other = _Database(self._address, opened)
            numbers: frozenset[int] = await other.call("unordered_results", view.query, view.tables)
        return numbers

    async def end(self) -> None:
        """Disconnect, which lets the writers of a SQLite file without a WAL go on."""
        await self._thread.run(self._thread.opened.close)
        self._session = None

    async def close(self) -> None:
        if self._session is not None:
            await asyncio.to_thread(self._session.interrupt)
        await self._thread.aclose()


class ViewVerification:
    """Verifies views of one application and one feed.

    source, target: addresses; without a target, no tables are compared.
    wait_s: how long it waits for a view that is behind.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        application_id: str,
        feed: str,
        source: str,
        target: str | None,
        wait_s: float,
    ) -> None:
        self._engine = engine
        self._application_id = application_id
        self._feed = feed
        self._source = source
        self._target = target
        self._wait_s = wait_s

    async def verify(self, view: CheckedView) -> ViewVerdict:
        """Compare a view with its source's answer. Raises `SourceError`, `SourceUnavailable`,
        `TopicNotFound`."""
        stored = PublishedRows(self._engine, view_topic(self._application_id, view.name))
        shown = MaterializedView(self._engine, f"{self._application_id}.{view.name}")
        suspected: ViewVerdict | None = None
        persistent: RowDifference | None = None
        repeats = 0
        verdict = ViewVerdict(view.name, "unknown", note="Its feed could not be held at a commit.")
        for _ in range(ATTEMPTS_MAX):
            try:
                await shown.wait(timeout=self._wait_s)
                await stored.catch_up()
                async with AsyncExitStack() as opened:
                    attempt = await self._attempt(view, shown, stored, opened)
            except (ProcessingFailed, RequestTimeout, Unanswered) as error:
                return ViewVerdict(view.name, "unknown", note=str(error))
            if attempt is None:
                continue
            verdict = found = attempt.verdict
            if found.verdict == "differs" and found.of_view and not attempt.is_same_commit:
                earlier = found.of_view if persistent is None else persistent
                if persistent := found.of_view.shared_with(earlier):
                    verdict = replace(found, of_view=persistent)
                    repeats += 1
                    continue
                verdict = found = _without_changing_rows(found)
            if found.verdict != "differs":
                return found
            if suspected is not None:
                return found if view.is_steady else _lasting(suspected, found)
            suspected = found
            if found.of_view and not await _next_tick(view):
                return _lasting(ViewVerdict(view.name, "unknown"), found)
        is_certain = persistent and view.is_steady and repeats >= REPEATS_MIN
        return verdict if is_certain else replace(verdict, verdict="unknown")

    async def _attempt(
        self,
        view: CheckedView,
        shown: MaterializedView,
        stored: PublishedRows,
        opened: AsyncExitStack,
    ) -> _Attempt | None:
        """Compare once. Return None if the view could not be held still."""
        source = _Database(self._source, opened)
        target = _Database(self._target, opened) if self._target else None
        connector = running_connector(self._engine, self._feed)
        link = ConnectorLink(self._engine, self._feed, connector, None, self._wait_s)
        hold = uuid.uuid4().hex
        await source.call("version")  # it connects before the feed waits
        await link.request(BeginHold(hold))
        async with AsyncExitStack() as running:
            try:
                cutoff = await source.call("begin_at_cutoff", view.tables)
                (answering,) = await running.enter_async_context(
                    background_tasks(_answer(source, view))
                )
                await link.request(AdvanceHold(hold, cutoff))
                fresh = await self._caught_up(shown)
                await stored.catch_up()
                if target is not None:
                    await target.call("begin", ())
                is_changed = await stored.catch_up()
            except BaseException:
                # Its failure must not replace a cancellation. A hold also expires by itself.
                with suppress(AegisError, Unanswered, TimeoutError):
                    async with asyncio.timeout(HOLD_S):
                        await link.request(EndHold(hold))
                raise
            report = HoldReport(*await link.request(EndHold(hold)))
            if (
                fresh is None
                or (is_changed and target)
                or not (report.is_exact or fresh.is_computed)
            ):
                return None
            answer = await answering
        columns, texts = stored.decoded()
        names = [name for name, _ in columns]
        comparison = RowComparison([kind for _, kind in columns])
        rows = await in_thread_to_end(partial(comparison.normalized, texts))
        verdict = ViewVerdict(view.name, "equal", len(rows), names)
        verdict = await _against_source(verdict, view, answer, source, comparison, rows)
        if target is not None:
            verdict = await _against_table(verdict, target, comparison, rows)
        is_current = report.is_quiet and not fresh.lag_records
        return _Attempt(verdict, is_same_commit=is_current or not fresh.is_computed)

    async def _caught_up(self, shown: MaterializedView) -> Freshness | None:
        """Wait until a view shows all of its feed, unless the source computes it. Returns None if
        that takes too long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(HOLD_S):
                while True:
                    fresh = await shown.freshness()
                    if fresh.is_computed or not fresh.lag_records:
                        return fresh
                    await asyncio.sleep(_LOOK_S)
        return None


async def _answer(source: _Database, view: CheckedView) -> SourceAnswer | Exception:
    try:
        answer = await source.answer(view.query)
    except SourceUnavailable as error:
        return error
    if not ties.may_have_ties(view.query, source.kind.connector):
        await source.end()
    return answer


async def _against_source(
    verdict: ViewVerdict,
    view: CheckedView,
    answer: SourceAnswer | Exception,
    source: _Database,
    comparison: RowComparison,
    rows: Sequence[TextRow],
) -> ViewVerdict:
    if isinstance(answer, Exception):
        return replace(verdict, verdict="unknown", note=f"{answer}.")
    if len(answer.columns) != len(verdict.columns):
        note = f"The source's answer has {len(answer.columns)} columns."
        return replace(verdict, verdict="differs", note=note)
    difference = await in_thread_to_end(
        lambda: comparison.difference(comparison.rows_of(answer), rows)
    )
    connector = source.kind.connector
    if difference and (unordered := await source.unordered_results(view)):
        comparison = copy(comparison)
        comparison.unordered = unordered
        difference = await in_thread_to_end(partial(comparison.difference, *difference))
    if difference and ties.may_have_ties(view.query, connector):
        from aegis_cluster.stream.views.verify.shuffling import shuffled  # it imports sqlglot

        try:
            query = shuffled(view.query, connector, only_ordered_lists=bool(comparison.unordered))
            answers = partial(_shuffled_rows, source, query, comparison)
            difference = await ties.beyond_ties(difference, comparison, answers)
        except Unsupported, SourceError:
            note = "These rows may be ties. Give each ORDER BY a unique last term."
            return replace(verdict, verdict="unknown", of_view=difference, note=note)
        verdict = verdict if difference else replace(verdict, note="It has other rows among ties.")
    return replace(verdict, verdict="differs", of_view=difference) if difference else verdict


async def _shuffled_rows(source: _Database, query: str, comparison: RowComparison) -> list[TextRow]:
    return await in_thread_to_end(partial(comparison.rows_of, await source.call("answer", query)))


async def _against_table(
    verdict: ViewVerdict, target: _Database, comparison: RowComparison, rows: Sequence[TextRow]
) -> ViewVerdict:
    table = quoted(verdict.name)
    columns = ", ".join(f"{table}.{quoted(name)}" for name in verdict.columns)
    answer = await target.answer(f"SELECT {columns} FROM {table}")
    if isinstance(answer, SourceError):
        return replace(verdict, verdict="differs", note=f"Its table cannot be read. {answer}.")
    difference = await in_thread_to_end(
        lambda: comparison.difference(rows, comparison.rows_of(answer))
    )
    return replace(verdict, verdict="differs", of_table=difference) if difference else verdict


def _without_changing_rows(verdict: ViewVerdict) -> ViewVerdict:
    """Judge a view that differs from its source only in rows that writers keep changing."""
    if verdict.of_table or verdict.note:
        return replace(verdict, of_view=RowDifference())
    equal_rows = verdict.rows - len(verdict.of_view.extra)
    note = (
        f"The source computes it, and {max(map(len, verdict.of_view)):,} of its rows changed too"
        " quickly to be compared. To compare those, verify while they are not written to."
    )
    return ViewVerdict(
        verdict.name, "equal" if equal_rows else "unknown", verdict.rows, verdict.columns, note=note
    )


async def _next_tick(view: CheckedView) -> bool:
    """Wait until a view has read the clock again. Returns False if that is too far away."""
    if not view.refresh_ms:
        return True
    if (left_ms := view.refresh_ms - now_ms() % view.refresh_ms) > CLOCK_WAIT_MS:
        return False
    await asyncio.sleep(left_ms / 1000 + 2)
    return True


def _lasting(first: ViewVerdict, second: ViewVerdict) -> ViewVerdict:
    """Judge a view that may differ for a moment, by whether it still has the same difference."""
    if second.of_table or second.of_view == first.of_view:
        return second
    note = (
        "It follows the clock, chance, or a table that is not captured, so it may just be behind."
    )
    return replace(second, verdict="unknown", note=note)
