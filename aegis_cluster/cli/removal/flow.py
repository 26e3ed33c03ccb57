"""The steps that all `remove` commands share: list what would go, refuse or ask, and delete."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.cli import connection
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.confirmation import confirm, yes_option
from aegis_cluster.cli.output.terminal import say, write_json
from aegis_cluster.client.reporter import GAP_S, LOOK_S

if TYPE_CHECKING:
    from aegis_cluster.removal.plan import Removal


def removal_command(plan: Callable[..., Awaitable[Removal]]) -> Callable[..., None]:
    """Make a command of a function that plans a removal. That gets the open engine, or None with
    `only="database"`."""

    @functools.wraps(plan)
    def command(
        *,
        bootstrap: str | None,
        timeout_ms: int,
        yes: bool,
        dry_run: bool,
        as_json: bool,
        **given: Any,
    ) -> None:
        async def visit(agreed: Removal | None) -> Removal:
            async with AsyncExitStack() as stack:
                engine = None
                if given.get("only") != "database":
                    engine = connection.connect(bootstrap, timeout_ms / 1000)
                    await stack.enter_async_context(engine)
                removal = await plan(engine, **given)
                # Wait for the next status report of a process that has just stopped.
                if removal.obstacles:
                    await asyncio.sleep(LOOK_S + GAP_S)
                    removal = await plan(engine, **given)
                if agreed is None:
                    has_acls = engine is not None and engine.cluster.metadata.has_acls
                    _show(removal, is_preview=dry_run, has_acls=has_acls, err=as_json)
                elif not {*removal.artifacts} <= {*agreed.artifacts}:
                    raise CommandFailed("Nothing was changed: there is more to delete by now.")
                if removal.obstacles:
                    raise CommandFailed(" ".join(["Nothing was changed.", *removal.obstacles]))
                if not dry_run and (yes or agreed is not None):
                    await removal.run()
                return removal

        removal = asyncio.run(visit(None))
        if removal.artifacts and not (yes or dry_run):
            confirm(f"Remove {removal.target}?")
            removal = asyncio.run(visit(removal))  # the answer may have taken long
        if as_json:
            deleted = [artifact._asdict() for artifact in removal.artifacts]
            write_json({"dry_run": dry_run, "deleted": deleted, "notes": removal.notes})
        elif removal.artifacts and not dry_run:
            say(f"Removed {removal.target}.")

    dry_run_option = click.option(
        "--dry-run", is_flag=True, help="Only list what would be deleted."
    )
    with_cluster = connection.bootstrap_option(
        connection.timeout_option()(connection.json_option(command))
    )
    return dry_run_option(yes_option(with_cluster))


def _show(removal: Removal, *, is_preview: bool, has_acls: bool, err: bool) -> None:
    if removal.artifacts:
        verb = "would delete" if is_preview or removal.obstacles else "deletes"
        lines = (f"  {artifact}" for artifact in removal.artifacts)
        say(f"Removing {removal.target} {verb}:", *lines, err=err)
    elif not removal.obstacles:
        # The cluster hides what a user may not describe.
        limit = " that this user may see" if has_acls else ""
        say(f"Nothing is left of {removal.target}{limit}.", err=err)
    if removal.notes:
        say(*removal.notes, err=err)
