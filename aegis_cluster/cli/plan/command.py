"""The command `aegis plan`, with its options and exit codes."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import click

from aegis_cluster.cli.connection import as_seconds, bootstrap_option, json_option, timeout_option
from aegis_cluster.cli.paths import UserPath

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.cli.runner.program import Program

REJECTED: Final = 3
"""The exit code of a plan whose start would be rejected."""

_FILE: Final = UserPath(dir_okay=False, path_type=Path)


@click.command()
@click.argument("targets", nargs=-1, metavar="TARGET...")
@click.option("--strict", is_flag=True, help="Also exit with 3 for warnings and losses.")
@click.option("--save", type=_FILE, metavar="FILE", help="Write the parts' definitions to a file.")
@click.option(
    "--against",
    type=_FILE,
    metavar="FILE",
    help="Compare with the definitions that --save has written, instead of a cluster.",
)
@click.option(
    "--source", envvar="AEGIS_VIEW_SOURCE", metavar="URL", help="For views, as in `view run`."
)
@click.option(
    "--into", envvar="AEGIS_VIEW_INTO", metavar="URL", help="For views, as in `view run`."
)
@click.option(
    "--dialect", type=click.Choice(["source", "duckdb"]), help="For views, as in `view run`."
)
@click.option("--existing", multiple=True, metavar="VIEW", help="For views, as in `view run`.")
@click.option("--replace", "replaces", is_flag=True, help="For views, as in `view run`.")
@click.option("--name", help="For views, as in `view run`.")
@click.option(
    "--refresh", callback=as_seconds, metavar="DURATION", help="For views, as in `view run`."
)
@json_option
@bootstrap_option
@timeout_option()
def plan(
    *,
    targets: tuple[str, ...],
    strict: bool,
    save: Path | None,
    against: Path | None,
    as_json: bool,
    bootstrap: str | None,
    timeout_ms: int,
    source: str | None,
    into: str | None,
    dialect: Literal["source", "duckdb"] | None,
    existing: tuple[str, ...],
    replaces: bool,
    name: str | None,
    refresh: Seconds | None,
) -> int:
    """Preview a deployment: what has changed in each part, and what its start would do.

    A TARGET is MODULE:VARIABLE as for `aegis worker`, the TOML file of `aegis cdc run`, or the SQL
    file of `aegis view run`. Each part's state would be kept, migrated or recomputed, or its start
    rejected. Nothing is changed, and the previous version may be running. Functions are called with
    an engine that cannot write.

    The exit code is 0 if all parts would start, and 3 if one would be rejected. With --save or
    --against, no cluster is needed. With both, the file is written if the exit code is 0.

    \b
    Examples:
      aegis plan app:jobs shop.toml
      aegis plan app:jobs --save deployed.json
      aegis plan app:jobs --against deployed.json --strict
    """
    from aegis_cluster.cli.plan import definitions, report
    from aegis_cluster.cli.plan.preview import preview_offline, preview_on_cluster
    from aegis_cluster.cli.programs.view_files import GivenViews

    def views(file: Path | None) -> Program:
        from aegis_cluster.cli.programs.views import ViewsProgram

        if source is None or into is None:
            raise click.UsageError("Views need --source and --into, as in `aegis view run`.")
        given = GivenViews(file, source, existing, "source" if existing else dialect)
        return ViewsProgram(given, into, name, refresh=refresh, replaces=replaces)

    files = [Path(target) for target in targets if target.lower().endswith(".sql")]
    programs = [_program(target) for target in targets if Path(target) not in files]
    programs += map(views, files)
    if existing and not files:
        programs.append(views(None))
    if not programs:
        raise click.UsageError("Give a TARGET, such as app:jobs, shop.toml or views.sql.")
    if len(files) > 1 and (name or existing):
        raise click.UsageError("With --name or --existing, give only one file of views.")
    if save is None and against is None:
        preview = preview_on_cluster(programs, bootstrap, timeout_ms / 1000)
    else:
        saved = None if against is None else definitions.load(against)
        preview = preview_offline(programs, saved)
    passes = preview.passes(is_strict=strict)
    if save is not None and (passes or against is None):
        definitions.save(save, preview.definitions)
    if save is not None and against is None:
        report.show_saved(preview, save, as_json=as_json)
    else:
        report.show(preview, passes=passes, as_json=as_json)
    return 0 if passes else REJECTED


def _program(target: str) -> Program:
    from aegis_cluster.cli.programs.connector import ConnectorProgram
    from aegis_cluster.cli.programs.worker import WorkerProgram

    if target.lower().endswith(".toml") or (":" not in target and Path(target).is_file()):
        return ConnectorProgram(Path(target), ())
    return WorkerProgram(target)
