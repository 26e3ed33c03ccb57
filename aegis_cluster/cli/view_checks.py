"""`aegis view plan | verify`: check materialized views against their source database."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.cli.cdc_verify import EXIT_CODES
from aegis_cluster.cli.connection import (
    as_seconds,
    cluster_command,
    json_option,
)
from aegis_cluster.cli.output.tables import show
from aegis_cluster.cli.output.terminal import say, write_json
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.cli.plan.command import REJECTED
from aegis_cluster.errors import ConfigError, SourceError

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.cli.programs.view_files import GivenViews, KeptView
    from aegis_cluster.stream.views.verify.verification import ViewVerdict, ViewVerification


def given_views(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command FILE and the options that say which views it is about, as `given`."""

    @click.argument("file", type=click.Path(path_type=Path), required=False)
    @click.option(
        "--source",
        required=True,
        envvar="AEGIS_VIEW_SOURCE",
        metavar="URL",
        help="The database with the tables: sqlite:shop.db, postgresql://… or mysql://…."
        "  [or AEGIS_VIEW_SOURCE]",
    )
    @click.option(
        "--dialect",
        type=click.Choice(["source", "duckdb"]),
        help="The SQL dialect whose results a view matches: the source database's or DuckDB's. "
        " [default: the one that a view is stored with, and for a new view the source's]",
    )
    @click.option(
        "--existing",
        multiple=True,
        metavar="VIEW",
        help="Take this view of the source, as it is defined there.",
    )
    @wraps(command)
    def with_views(
        *,
        file: Path | None,
        source: str,
        dialect: str | None,
        existing: tuple[str, ...],
        **more: Any,
    ) -> Any:
        from aegis_cluster.cli.programs.view_files import GivenViews

        if file is None and not existing:
            raise click.UsageError("Give a FILE with views, or name one with --existing VIEW.")
        if existing and dialect == "duckdb":
            raise click.UsageError("--existing views are in the dialect of their source.")
        given = GivenViews(file, source, existing, "source" if existing else dialect)
        return command(given=given, **more)

    return with_views


def name_option(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option(
        "--name",
        help="The application's name. Its feed is NAME-source.  [default: the file's, without"
        " .sql]",
    )(command)


state_dir_option = click.option(
    "--state-dir",
    type=UserPath(file_okay=False, path_type=Path),
    help="The directory for the views' files.  [default: an embedded engine's own, or else"
    " aegis-streams in $XDG_STATE_HOME or ~/.local/state]",
)


@click.command()
@given_views
@name_option
@json_option
def plan(given: GivenViews, name: str | None, as_json: bool) -> None:
    """Say for each view whether it is incremental or computed by its source, and why.

    It changes nothing, and needs no cluster. The exit code is 3 if a view is wrong. `aegis plan`
    says what a start would do with the stored state.

    \b
    Example:
      aegis view plan views.sql --source sqlite:shop.db
    """
    from aegis_cluster.cli.programs.views import feed_of
    from aegis_cluster.stream import StreamProcessor
    from aegis_cluster.stream.tables.planner import with_repartitions
    from aegis_cluster.stream.tables.shapes import Shapes
    from aegis_cluster.stream.views.dialects.source_query import session_at

    processor = StreamProcessor(None, "views")
    # A file can be planned even if its name cannot be that of a topic.
    feed = re.sub(r"[^\w.-]", "_", feed_of(given.application_id(name)), flags=re.ASCII)[:200]
    refusals = []
    for view in given.read():
        try:
            given.add(view, processor, feed, "1m")
        except ConfigError as error:
            refusals.append(str(error))
    ways = {}
    warnings: list[str] = []
    if views := [node for node in processor.builder.nodes if hasattr(node.spec, "queries")]:
        with session_at(given.source) as session:
            catalog = session.catalog([each.table for node in views for each in node.spec.sources])
        topology = with_repartitions(processor.topology, {feed: 1})
        shapes = Shapes(topology, {feed: catalog}, {feed: 1})
        ways = shapes.ways
        warnings = shapes.warnings
        refusals += dict.fromkeys(refusal.text for refusal in shapes.refusals)
    if as_json:
        listed = [{"view": name, "way": way} for name, way in ways.items()]
        write_json({"views": listed, "refusals": refusals, "warnings": warnings})
    else:
        show(("view", "way"), [*ways.items()])
        for line in (*refusals, *(f"Warning: {warning}" for warning in warnings)):
            say(line)
    if refusals:
        raise click.exceptions.Exit(REJECTED)


@click.command()
@given_views
@click.option(
    "--into",
    envvar="AEGIS_VIEW_INTO",
    metavar="URL",
    help="Also compare the views' tables in this database.  [or AEGIS_VIEW_INTO]",
)
@name_option
@click.option("--view", "chosen", multiple=True, metavar="VIEW", help="Compare only this view.")
@click.option(
    "--refresh",
    callback=as_seconds,
    default="1m",
    metavar="DURATION",
    help="How often the views read the clock, as for `run`.",
)
@click.option(
    "--rows-max", type=click.IntRange(0), default=20, help="The most rows to name on each side."
)
@json_option
@cluster_command("10m", with_json=False)
async def verify(
    engine: StreamingEngine,
    given: GivenViews,
    into: str | None,
    name: str | None,
    chosen: tuple[str, ...],
    refresh: Seconds,
    rows_max: int,
    as_json: bool,
) -> int:
    """Compare each view with its source's answer at the same commit, and name the rows that differ.

    Give it the arguments of `aegis view run`, which has to be running. The application may keep
    writing. The exit code is 0 if all is equal, 3 if rows differ, and 4 if the result is
    inconclusive.

    \b
    Example:
      aegis view verify views.sql --source sqlite:shop.db --into sqlite:report.db
    """
    from aegis_cluster.basics.text.hints import hint_with_choices
    from aegis_cluster.cli.programs.view_replacement import ViewReplacement
    from aegis_cluster.cli.programs.views import feed_of, with_stored_dialects
    from aegis_cluster.stream.views.verify.verification import ViewVerification
    from aegis_cluster.stream.windows import span_ms

    name = given.application_id(name)
    given = await with_stored_dialects(engine, given, name, refresh)
    replacement = await asyncio.to_thread(ViewReplacement.of, given, into, name) if into else None
    views = await asyncio.to_thread((replacement.given if replacement else given).read)
    names = [view.name for view in views]
    if unknown := [each for each in chosen if each not in names]:
        raise ConfigError(
            f"{given} has no view {unknown[0]}; {hint_with_choices(unknown[0], names)}"
        )
    wait_s = engine.request_timeout
    verdicts = []
    for view in (view for view in views if not chosen or view.name in chosen):
        target = replacement.address_of(view) if replacement else into
        verification = ViewVerification(engine, name, feed_of(name), given.source, target, wait_s)
        verdicts.append(
            found := await _verdict(
                verification, given, view, feed_of(name), span_ms(refresh, "refresh")
            )
        )
        if not as_json:
            say(
                f"{found.name}: {found.verdict}, {found.rows:,} row{'s' * (found.rows != 1)}.",
                *(f"  {line}" for line in found.lines(rows_max)),
            )
    if as_json:
        write_json([verdict.as_data(rows_max) for verdict in verdicts])
    codes = {EXIT_CODES[verdict.verdict] for verdict in verdicts}
    return min(codes - {0}, default=0)


async def _verdict(
    verification: ViewVerification, given: GivenViews, view: KeptView, feed: str, refresh_ms: int
) -> ViewVerdict:
    from aegis_cluster.stream.views.dialects.source_query import session_at
    from aegis_cluster.stream.views.verify.verification import CheckedView, ViewVerdict

    def describe() -> CheckedView:
        with session_at(given.source) as session:
            return CheckedView.of(
                view.name, view.whole_query, session.outline(view.whole_query, feed), refresh_ms
            )

    try:
        checked = await asyncio.to_thread(describe)
    except SourceError as error:  # DuckDB's dialect has more than the source's
        return ViewVerdict(view.name, "unknown", note=f"{error}.")
    return await verification.verify(checked)
