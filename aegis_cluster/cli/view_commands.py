"""`aegis view run`: keep the materialized views of a file up to date."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from aegis_cluster.cli.connection import as_seconds
from aegis_cluster.cli.runner.command import Launch, LongRunning, long_running

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds


@click.group()
def view() -> None:
    """Keep materialized views of a database up to date."""


@view.command(cls=LongRunning)
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--source",
    required=True,
    envvar="AEGIS_VIEW_SOURCE",
    metavar="URL",
    help="The database with the tables: sqlite:shop.db, postgresql://… or mysql://…."
    "  [or AEGIS_VIEW_SOURCE]",
)
@click.option(
    "--into",
    required=True,
    envvar="AEGIS_VIEW_INTO",
    metavar="URL",
    help="The database that gets a table for each view: sqlite:report.db or postgresql://…."
    "  [or AEGIS_VIEW_INTO]",
)
@click.option(
    "--name",
    help="That of the application. Its feed is NAME-source.  [default: the file's, without .sql]",
)
@click.option(
    "--refresh",
    callback=as_seconds,
    metavar="DURATION",
    help="How often now() and current_date move on, for the views that use them.",
)
@long_running
def run(*, file: Path, source: str, into: str, name: str | None, refresh: Seconds | None) -> Launch:
    """Capture the tables of some views, and keep their results in a database.

    FILE has CREATE MATERIALIZED VIEW statements. It runs until Ctrl-C or SIGTERM. After an edit,
    SIGHUP or a new start computes the views again, and changes only the rows that differ.

    \b
    Example:
      aegis view run views.sql --source sqlite:shop.db --into sqlite:report.db
    """
    from aegis_cluster.cli.programs.views import ViewsProgram

    return Launch(ViewsProgram(file, source, into, name or file.stem, refresh))
