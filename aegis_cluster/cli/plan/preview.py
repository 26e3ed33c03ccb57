"""Loads the programs of a deployment in a dry run, and plans the start of each of their parts."""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster import StreamingEngine
from aegis_cluster.cli.connection import connect
from aegis_cluster.cli.loading import users_code
from aegis_cluster.cli.plan.definitions import SavedDefinitions, SavedPart
from aegis_cluster.client.connection.dry_run import StartInDryRun, dry_run
from aegis_cluster.client.outdated import collecting_lines
from aegis_cluster.client.plans import PartPlan, Planner
from aegis_cluster.errors import ConfigError, Misuse, TopicNotFound

if TYPE_CHECKING:
    from aegis_cluster.cli.runner.program import Program


@dataclass
class Preview:
    """The plan of a whole deployment.

    warnings: those that are about no single part.
    notes: what is worth knowing, and no reason to fail.
    """

    plans: list[PartPlan] = field(default_factory=list)
    definitions: list[SavedPart] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def passes(self, *, is_strict: bool) -> bool:
        if any(plan.refusals for plan in self.plans):
            return False
        is_doubtful = self.warnings or any(plan.warnings or plan.losses for plan in self.plans)
        return not (is_strict and is_doubtful)


def preview_on_cluster(
    programs: Sequence[Program], bootstrap: str | None, timeout: float
) -> Preview:
    preview = Preview()

    async def plan(planner: Planner, engine: StreamingEngine) -> None:
        try:
            preview.plans.append(await planner.plan(engine))
        except (ConfigError, Misuse, TopicNotFound) as error:  # a start would raise it too
            preview.plans.append(PartPlan(planner.kind, planner.name, refusals=(str(error),)))

    _visit_parts(programs, partial(connect, bootstrap, timeout), plan, preview)

    return preview


def preview_offline(programs: Sequence[Program], saved: SavedDefinitions | None) -> Preview:
    """Gather the parts' definitions, and compare them with the saved ones, if there are any."""
    preview = Preview()
    unmatched = list(saved.parts) if saved else []

    async def compare(planner: Planner, _engine: StreamingEngine) -> None:
        identity = planner.kind, planner.name
        definition = json.loads(json.dumps(planner.definition()))
        preview.definitions.append(SavedPart(*identity, definition))
        earlier = next((part for part in unmatched if (part.kind, part.name) == identity), None)
        if earlier is None:
            preview.plans.append(PartPlan(*identity, is_new=True))
        else:
            unmatched.remove(earlier)
            preview.plans.append(_compared(planner, earlier))

    # The application's functions need an engine. An empty one does for declaring parts.
    with tempfile.TemporaryDirectory() as directory:
        _visit_parts(programs, partial(StreamingEngine.open, directory), compare, preview)
    preview.warnings += (
        f"The {part.kind} {part.name} is no longer in the deployment. Its state stays until it is"
        " removed, and a part with another name does not take it over."
        for part in unmatched
    )
    return preview


def _compared(planner: Planner, saved: SavedPart) -> PartPlan:
    try:
        return planner.compare(saved.definition)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise ConfigError(
            f"The saved definition of the {saved.kind} {saved.name} is damaged ({error!r}). Save"
            " the deployed version again."
        ) from error


def _visit_parts(
    programs: Sequence[Program],
    new_engine: Callable[[], StreamingEngine],
    visit: Callable[[Planner, StreamingEngine], Awaitable[None]],
    preview: Preview,
) -> None:
    """Visit the planners of all programs, which know the topics that the deployment creates."""

    async def gather_topics(program: Program, engine: StreamingEngine) -> None:
        for planner in (await program.find_parts(engine)).planners:
            created.update(planner.creates)

    async def visit_program(program: Program, engine: StreamingEngine) -> None:
        found = await program.find_parts(engine)
        preview.warnings += found.warnings
        preview.notes += found.notes
        created.update(topic for planner in found.planners for topic in planner.creates)
        for planner in found.planners:
            planner.coming = frozenset(created)
            with users_code(f"The {planner.kind} {planner.name}"):
                await visit(planner, engine)

    # What the application prints must not get into the JSON.
    with dry_run() as created, collecting_lines() as lines, redirect_stdout(sys.stderr):
        for program in programs:
            try:
                program.load()
            except StartInDryRun:
                raise Misuse(
                    f"{program.name} starts its work when it is imported. Move that under"
                    ' `if __name__ == "__main__":`.'
                ) from None
        for program in programs[1:]:
            program.run_loop(new_engine(), partial(gather_topics, program))
        for program in programs:
            program.run_loop(new_engine(), partial(visit_program, program))
    if lines:
        preview.plans.append(
            PartPlan(
                "program", ", ".join(p.name for p in programs), refusals=(*dict.fromkeys(lines),)
            )
        )
