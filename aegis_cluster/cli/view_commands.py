"""`aegis view run | plan | verify | status | wait | reset | remove`: the commands for views."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import click

from aegis_cluster.basics.quantities import number_from_text
from aegis_cluster.cli.connection import Output, as_seconds, cluster_command
from aegis_cluster.cli.output.tables import show
from aegis_cluster.cli.output.terminal import say
from aegis_cluster.cli.removal.commands import remove_views, reset_views
from aegis_cluster.cli.runner.command import LaunchSpec, LongRunningCommand, long_running
from aegis_cluster.cli.view_checks import (
    given_views,
    name_option,
    plan,
    state_dir_option,
    verify,
)

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster import StreamingEngine
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.cli.programs.view_files import GivenViews
    from aegis_cluster.stream import Freshness


@click.group()
def view() -> None:
    """Keep materialized views of a database up to date."""


view.add_command(plan)
view.add_command(verify)
view.add_command(remove_views)
view.add_command(reset_views)


@view.command(cls=LongRunningCommand)
@given_views
@click.option(
    "--into",
    required=True,
    envvar="AEGIS_VIEW_INTO",
    metavar="URL",
    help="The database that gets a table for each view: sqlite:report.db or postgresql://…."
    "  [or AEGIS_VIEW_INTO]",
)
@click.option(
    "--replace",
    "replaces",
    is_flag=True,
    help="Put each table in the place of its --existing materialized view, once it is loaded and"
    " verified. --into is then the source's database. `view remove` restores the views.",
)
@name_option
@click.option(
    "--refresh",
    callback=as_seconds,
    metavar="DURATION",
    help="How often now() and current_date advance, for the views that use them.  [default in the"
    " source's dialect: 1m]",
)
@click.option(
    "--freshness",
    callback=as_seconds,
    metavar="DURATION",
    help="Apply changes in batches at this interval, such as 2s, which uses less CPU. `view wait`"
    " does not wait for it.",
)
@click.option(
    "--min-interval",
    "intervals",
    multiple=True,
    metavar="[VIEW=]DURATION",
    help="The shortest time between two queries of a view that the source computes; without a name,"
    " of all these.",
)
@click.option(
    "--replica",
    envvar="AEGIS_VIEW_REPLICA",
    metavar="URL",
    help="A standby of PostgreSQL that runs those queries.  [or AEGIS_VIEW_REPLICA]",
)
@state_dir_option
@click.option(
    "--memory",
    metavar="SIZE",
    help="What DuckDB may use for all views together, such as 200MiB. The rest is kept in files.",
)
@click.option(
    "--on-error",
    type=click.Choice(["stop", "skip", "dead_letter"]),
    default="stop",
    help="What to do with a row that the target rejects. Dead letters go to NAME.dead.",
)
@click.option(
    "--skip",
    multiple=True,
    metavar="ID",
    help="Skip the bad change whose id an error has named, and record that.",
)
@long_running
def run(
    *,
    given: GivenViews,
    into: str,
    replaces: bool,
    name: str | None,
    refresh: Seconds | None,
    freshness: Seconds | None,
    intervals: tuple[str, ...],
    replica: str | None,
    state_dir: Path | None,
    memory: str | None,
    on_error: Literal["stop", "skip", "dead_letter"],
    skip: tuple[str, ...],
) -> LaunchSpec:
    """Capture the tables of some views, and keep their results in a database.

    FILE has CREATE MATERIALIZED VIEW statements, or is a dump of a schema. It runs until Ctrl-C or
    SIGTERM. After an edit, SIGHUP or a new start computes the views again, and changes only the
    rows that differ.

    \b
    Example:
      aegis view run views.sql --source sqlite:shop.db --into sqlite:report.db
    """
    from aegis_cluster.cli.programs.views import ViewsProgram

    pairs = (text.rpartition("=") for text in intervals)
    by_view = {view: number_from_text(duration) for view, _, duration in pairs}
    return LaunchSpec(
        ViewsProgram(
            replace(given, min_intervals=by_view, replica=replica),
            into,
            name,
            refresh=refresh,
            skip=skip,
            replaces=replaces,
            view_memory=memory,
            view_freshness=freshness,
            state_dir=state_dir,
            on_error=on_error,
        )
    )


@view.command()
@click.argument("names", nargs=-1, metavar="[VIEW]...")
@cluster_command()
async def status(engine: StreamingEngine, names: tuple[str, ...]) -> Output:
    """Show the source commit and the lag of some views, or of all, and why any has failed.

    VIEW is a name, or APPLICATION.NAME.

    \b
    Example:
      aegis view status revenue
    """
    from aegis_cluster.stream import MaterializedView
    from aegis_cluster.stream.freshness import view_names

    chosen = names or await view_names(engine)
    views = [_as_json(name, await MaterializedView(engine, name).freshness()) for name in chosen]
    return views, (lambda: _show_status(views)) if views else "There is no view."


def _show_status(views: list[dict[str, Any]]) -> None:
    show(("view", "lag", "records behind", "source commit"), map(_as_row, views))
    for error in filter(None, (view["error"] for view in views)):
        say(error)


def _as_json(name: str, freshness: Freshness) -> dict[str, Any]:
    commits = {
        feed: {
            "lsn": commit.position.lsn,
            "sequence": commit.position.sequence,
            "transaction_id": commit.transaction_id,
            "timestamp": commit.timestamp.isoformat(),
        }
        for feed, commit in freshness.commits.items()
    }
    return {
        "view": name,
        "is_loaded": freshness.is_loaded,
        "lag_seconds": freshness.lag,
        "lag_records": freshness.lag_records,
        "commits": commits,
        "is_computed": freshness.is_computed,
        "error": freshness.error or None,
    }


def _as_row(view: dict[str, Any]) -> tuple[str, ...]:
    commits = [
        f"{commit['lsn']} of {feed}, at {commit['timestamp']}"
        for feed, commit in view["commits"].items()
    ]
    shown = "; ".join(commits) if view["is_loaded"] else "none: it is loading"
    shown += "; computed by its source" * view["is_computed"]
    if view["error"]:
        shown = f"{shown}; it has failed" if view["is_loaded"] else "none: it has failed"
    return view["view"], f"{view['lag_seconds']:.1f} s", f"{view['lag_records']:,}", shown


@view.command()
@click.argument("name", metavar="VIEW")
@cluster_command()
async def wait(engine: StreamingEngine, name: str) -> Output:
    """Wait until VIEW and its table include all that is committed now, for at most --timeout.

    \b
    Example:
      aegis view wait revenue --timeout 1m
    """
    from aegis_cluster.stream import MaterializedView

    awaited = MaterializedView(engine, name)
    await awaited.wait()
    return _as_json(name, await awaited.freshness()), f"{name} is up to date."
