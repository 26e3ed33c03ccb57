"""Plays the run of one seed, and says how it has ended."""

from __future__ import annotations

import asyncio
import logging
import random
import tempfile
import time
import traceback
from contextlib import closing
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Final

from aegis_cluster import AegisError, StreamingEngine
from aegis_cluster.config import CdcSettings, StreamingConfig
from chaos.cdc.generated.capture import Capture, Warnings, hurried
from chaos.cdc.generated.comparison import differences
from chaos.cdc.generated.statements import Refused, Story, features_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from chaos.cdc.generated.servers import Servers

ROUNDS: Final = 4
"""The comparisons of a run. With one at the end only, a later snapshot would hide a difference."""
MOVES_MAX: Final = 6
"""The most moves of a round."""
IDLE_MARKS, IDLE_S = 10, 2.0
"""A difference is final when so many marks have passed through an idle connector, for so long."""
STUCK_S: Final = 90.0
REPAIR_S: Final = 90.0
"""How long a table may refuse the application's updates before the connector repairs it."""
STATEMENT_SHOWN: Final = 700
"""The most characters of a statement in a report."""


class Ending(Enum):
    """How a run has ended."""

    EQUAL = "equal"
    SKIPPED = "equal, except for tables that it warned of"
    STOPPED = "stopped with a reason, and equal after reading again"
    DIFFERS = "SILENT DIFFERENCE"
    NEEDLESS_STOP = "STOPPED WITHOUT A CAUSE"
    HARM = "THE APPLICATION'S STATEMENT FAILED"
    CRASH = "CRASH"
    STUCK = "NO PROGRESS"

    @property
    def is_right(self) -> bool:
        return self in (Ending.EQUAL, Ending.SKIPPED, Ending.STOPPED)


@dataclass
class Report:
    """log: the statements, and what happened to the connector between them."""

    seed: int
    features: Sequence[str]
    ending: Ending = Ending.EQUAL
    problems: list[str] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    statements: int = 0
    refused: int = 0
    kills: int = 0
    changes: int = 0

    @property
    def headline(self) -> str:
        return f"seed {self.seed} ({', '.join(self.features)}): {self.ending.value}"

    def describe(self) -> str:
        return "\n".join((self.headline, *self.log, self.headline, *self.problems))


class _Failed(Exception):
    def __init__(self, ending: Ending, *problems: str) -> None:
        self.ending, self.problems = ending, problems


def run_seed(servers: Servers, seed: int, only: Collection[str] | None = None) -> Report:
    """Play one run. only: its features; None: the seed chooses them."""
    rng = random.Random(seed)
    features = features_of(rng, servers.moves)
    report = Report(seed, features if only is None else sorted(only))
    warnings, logger = Warnings(), logging.getLogger("aegis_cluster")
    logger.addHandler(warnings)
    try:
        with closing(servers.database(report.features)) as database, hurried():
            partitions = rng.choice((1, 1, 3))
            story = Story(rng, servers.moves, report.features, database, servers.kind, partitions)
            asyncio.run(_Trial(story, report, warnings.texts).play())
    except _Failed as failed:
        report.ending = failed.ending
        report.problems = [
            *failed.problems,
            *(f"warning: {t}" for t in dict.fromkeys(warnings.texts)),
        ]
    finally:
        logger.removeHandler(warnings)
    return report


class _Trial:
    def __init__(self, story: Story, report: Report, warnings: Sequence[str]) -> None:
        self._story, self._database = story, story.database
        self._report, self._warnings = report, warnings
        # The connector has dice of its own, so that its timing does not change the statements.
        self._rng = random.Random(f"connector {report.seed}")
        self._capture: Capture
        self._marks = 0
        self._has_migrated = False
        """Whether tables were altered since the last comparison, or cannot be updated by the fault
        of an administrator's publication."""

    async def play(self) -> None:
        rng, story = self._rng, self._story
        buffer_size, on_lost_slot = rng.choice((12, 40, 10_000)), rng.choice(("stop", "snapshot"))
        self._note(f"{story.partitions} partitions, {buffer_size=}, {on_lost_slot=}")
        config = StreamingConfig(cdc=CdcSettings(buffer_size=buffer_size))
        with tempfile.TemporaryDirectory(prefix="aegis-generated-") as directory:
            async with StreamingEngine.open(
                directory, durability="memory", config=config
            ) as engine:
                self._capture = Capture(engine, self._database, story.partitions, on_lost_slot)
                try:
                    await self._rounds()
                finally:
                    self._report.changes = self._capture.news
                    await self._capture.close()

    async def _rounds(self) -> None:
        await asyncio.to_thread(self._execute, self._story.beginning())
        self._start()
        if self._rng.random() < 0.5:  # otherwise the first moves meet the first snapshot
            await self._compare()
        for _ in range(ROUNDS):
            if self._rng.random() < 0.3:
                await self._kill()
            for _ in range(self._story.rng.randint(1, MOVES_MAX)):
                statements = self._story.next_move()
                while await asyncio.to_thread(self._execute_next, statements):
                    await self._disturb()
            if self._rng.random() < 0.4:
                await self._kill_while_it_catches_up()
            await self._compare()

    # ---- statements

    def _execute(self, statements: Iterable[str]) -> None:
        for statement in statements:
            self._report.statements += 1
            self._report.log.append(f"{statement:.{STATEMENT_SHOWN}};")
            self._has_migrated |= statement.startswith(("ALTER", "CREATE PUBLICATION"))
            try:
                self._database.execute(statement)
            except Refused as refusal:
                self._report.refused += 1
                self._note(f"refused: {refusal}")
                may_be_repaired = self._has_migrated and self._story.dialect == "postgres"
                if refusal.is_our_fault and not (may_be_repaired and "lock" not in str(refusal)):
                    raise _Failed(Ending.HARM, str(refusal)) from None

    def _execute_next(self, statements: Iterable[str]) -> bool:
        statement = next(iter(statements), None)
        if statement is not None:
            self._execute([statement])
        return statement is not None

    def _note(self, text: str) -> None:
        self._report.log.append(f"    -- {text}")

    # ---- the connector

    async def _disturb(self) -> None:
        dice = self._rng.random()
        if dice < 0.03:
            await self._kill()
        elif dice < 0.08:
            self._start()
        elif dice < 0.09:
            self._note("the server ends the connector's sessions")
            await asyncio.to_thread(self._database.disconnect_others)
        elif dice < 0.2:
            await self._capture.read()

    def _start(self) -> None:
        if not self._capture.is_running:
            self._note("a connector starts")
        self._capture.start()

    async def _kill(self) -> None:
        if self._capture.is_running:
            self._note("the connector is killed")
            self._report.kills += 1
            await self._capture.kill()

    async def _kill_while_it_catches_up(self) -> None:
        capture, batches = self._capture, self._rng.randint(1, 8)
        self._start()
        self._note(f"the connector is killed after at most {batches} batches")
        capture.kill_after(batches)
        deadline = time.monotonic() + STUCK_S
        while capture.is_running and not capture.is_idle and time.monotonic() < deadline:
            await capture.read()
        self._report.kills += 1
        await capture.kill()

    # ---- judging

    async def _compare(self) -> None:
        """Return when the feed equals the tables. Raises `_Failed` if it never will."""
        capture = self._capture
        deadline = time.monotonic() + STUCK_S
        news, idle_marks, idle_since = -1, 0, 0.0
        while True:
            await self._pass_a_mark(deadline)
            tables = await asyncio.to_thread(self._database.contents)
            differing = differences(capture.feed_tables, tables)
            if capture.feed_tables.problems:
                raise _Failed(Ending.DIFFERS, *capture.feed_tables.problems)
            skipped = [n for n in differing if n in tables and tables[n].may_be_skipped]
            if all(name in skipped and self._is_warned_of(name) for name in differing):
                if differing and self._report.ending is Ending.EQUAL:
                    self._report.ending = Ending.SKIPPED
                self._note("the feed equals the tables")
                await self._await_repairs()
                return
            if capture.news != news:
                news, idle_marks, idle_since = capture.news, 0, time.monotonic()
            idle_marks += 1
            if idle_marks >= IDLE_MARKS and time.monotonic() > idle_since + IDLE_S:
                lines = (f"{name}: {line}" for name, said in differing.items() for line in said)
                raise _Failed(Ending.DIFFERS, *lines)

    async def _await_repairs(self) -> None:
        """Return when each table can be updated, or the connector has named it."""
        deadline = time.monotonic() + REPAIR_S
        while True:
            blocked = await asyncio.to_thread(self._database.blocked)
            named = [text for text in self._warnings if "refuses the application's" in text]
            names = (name.partition(".")[2].replace('"', '""') for name in blocked)
            is_ours = "publications" not in self._story.features
            if not blocked or (not is_ours and all(any(n in t for t in named) for n in names)):
                self._has_migrated = bool(blocked)
                return
            if time.monotonic() > deadline:
                raise _Failed(Ending.HARM, *blocked)
            await self._pass_a_mark(time.monotonic() + STUCK_S)

    def _is_warned_of(self, table: str) -> bool:
        name = table.partition(".")[2] or table
        spellings = (name, name.replace('"', '""'))
        skips = (text for text in self._warnings if "not captured" in text or "skipped" in text)
        return any(spelling in text for text in skips for spelling in spellings)

    async def _pass_a_mark(self, deadline: float) -> None:
        """Commit a mark, and wait until the feed has it and the connector is idle."""
        capture = self._capture
        self._marks += 1
        await asyncio.to_thread(self._database.mark, self._marks)
        while True:
            if capture.failure is not None:
                await self._read_again(capture.failure)
            self._start()
            was_done = capture.mark >= self._marks and capture.is_idle
            await capture.read()  # other partitions may be behind the one with the mark
            if was_done and capture.is_idle:
                return
            if time.monotonic() > deadline:
                raise _Failed(Ending.STUCK, f"mark {capture.mark} of {self._marks}", capture.state)

    async def _read_again(self, failure: Exception) -> None:
        """Judge a stop. Then remove its cause and allow a new snapshot, which has to help."""
        self._note(f"the connector has stopped: {failure}")
        if not isinstance(failure, AegisError):
            raise _Failed(Ending.CRASH, *traceback.format_exception(failure))
        if not self._story.causes:
            raise _Failed(Ending.NEEDLESS_STOP, str(failure))
        self._story.causes.clear()
        self._report.ending = Ending.STOPPED
        await asyncio.to_thread(self._database.repair)
        self._capture.failure, self._capture.on_lost_slot = None, "snapshot"
