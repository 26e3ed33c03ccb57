"""`aegis cdc check`: says whether a database can be captured, and what that would do to it."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from aegis_cluster.cli.app import FAILED
from aegis_cluster.cli.connection import json_option
from aegis_cluster.cli.output.terminal import say, write_json
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.monitoring.explain.findings import pluralize

_HEADINGS: Final = {
    "server": "Server",
    "rights": "Rights",
    "tables": "Tables",
    "mirrors": "Mirrors",
    "creates": "A start would create",
    "writes": "The application's writes",
}
_COLOURS: Final = {"problem": "red", "warning": "yellow"}


@click.command()
@click.argument("config", type=UserPath(dir_okay=False, path_type=Path))
@click.option("--strict", is_flag=True, help="Also exit with 1 for warnings.")
@json_option
def check(config: Path, strict: bool, as_json: bool) -> int:
    """Check whether the database that CONFIG names can be captured, and say what to do.

    CONFIG is the file of `aegis cdc run`. The command also lists what a start would create, and how
    the application's writes would be affected. It only reads, and needs no cluster. The exit code
    is 1 if there is a problem.

    \b
    Example:
      aegis cdc check shop.toml
    """
    from aegis_cluster.cdc.configuration import load_connector
    from aegis_cluster.cdc.preflight import check_connector

    connector = load_connector(config)
    checks = check_connector(connector)
    problems = sum(result.level == "problem" for result in checks)
    warnings = sum(result.level == "warning" for result in checks)
    if as_json:
        rows = [result._asdict() for result in checks]
        feed = connector.source.name
        write_json({"feed": feed, "problems": problems, "warnings": warnings, "checks": rows})
    else:
        for area, heading in _HEADINGS.items():
            results = [result for result in checks if result.area == area]
            say(*[heading] * bool(results))
            for result in results:
                say(f"  {result.level}: {result.what}", colour=_COLOURS.get(result.level))
                say(*[f"    What to do: {result.do}"] * bool(result.do))
        say(f"{pluralize(problems, 'problem')} and {pluralize(warnings, 'warning')}.")
    return FAILED if problems or (strict and warnings) else 0
