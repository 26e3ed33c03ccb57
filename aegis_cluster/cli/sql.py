"""`aegis sql`: query topics with SQL, and print or store the result."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.cli.connection import cluster_command
from aegis_cluster.cli.event_store import as_stored_option, named_store, store_option
from aegis_cluster.cli.output import tables
from aegis_cluster.cli.output.bars import ProgressLine
from aegis_cluster.cli.output.terminal import note, write_data
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.host.replacing import replacing
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.query.calls import answer
from aegis_cluster.query.export_losses import WatchedExport
from aegis_cluster.query.results import WRITERS, names_of, rows_of, text_of, write_json_lines

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine

SHOWN_ROWS_MAX: Final = 1_000
_SUFFIXES: Final = {".csv": "csv", ".parquet": "parquet", ".jsonl": "json", ".ndjson": "json"}


@click.command()
@click.argument("query")
@click.option(
    "--format",
    "kind",
    type=click.Choice(["table", *WRITERS]),
    help="json: one object per line.  [default: table, or by the name of --output]",
)
@click.option("--json", "is_json", is_flag=True, help="The same as --format json.")
@click.option(
    "--output",
    "-o",
    type=UserPath(dir_okay=False, path_type=Path),
    help="Write the result to this file: .csv, .parquet or .jsonl.",
)
@click.option(
    "--type",
    "types",
    multiple=True,
    metavar="COLUMN=TYPE",
    help="Declare a column's type, such as 'orders.price=DECIMAL(10,2)'. Repeatable.",
)
@store_option
@as_stored_option
@cluster_command(with_json=False)
async def sql(
    engine: StreamingEngine,
    query: str,
    kind: str | None,
    is_json: bool,
    output: Path | None,
    types: tuple[str, ...],
    store: str | None,
    as_stored: bool,
) -> None:
    """Run QUERY in DuckDB's SQL, in which topics are tables.

    Their columns are partition, offset, time, key, and the fields of the payloads. It needs the
    extra `sql`. --timeout applies to each answer of a node. Remarks on the answer go to standard
    error.

    \b
    Examples:
      aegis sql "SELECT carrier, count(*) FROM flights GROUP BY 1"
      aegis sql "SHOW TABLES"
      aegis sql "DESCRIBE flights"
      aegis sql "FROM orders WHERE status = 'open'" -o open.csv
    """
    kind = "json" if is_json else kind
    if output is not None:
        kind = kind or _SUFFIXES.get(output.suffix.lower())
        if kind not in WRITERS:
            raise click.UsageError("--output needs --format csv, json or parquet, or such a name.")
    elif kind == "parquet":
        raise click.UsageError("--format parquet needs --output.")
    if not all("=" in each for each in types):
        raise click.UsageError("--type takes COLUMN=TYPE, such as price=DOUBLE.")
    declared = dict(each.rsplit("=", 1) for each in types)
    if store is not None:
        await named_store(store, engine)

    async def ask(take: Callable[[Any], Any]) -> tuple[Any, list[str]]:
        with ProgressLine("Reading", "offsets") as meter:
            return await answer(
                engine.session, query, None, None, meter.show, take, declared, as_stored=as_stored
            )

    if kind not in WRITERS:
        shown, remarks = await ask(_first_rows)
        _show(*shown)
        _remark(remarks)
        return
    is_shown = output is None and sys.stdout.isatty()
    write: Callable[[Any, BinaryIO], int] = WRITERS[kind]
    if kind == "json" and output is not None:
        write = partial(write_json_lines, as_numbers=True)
    # A query may fail late, or begin again, so nobody sees its result before it is whole.
    with _delivering(output) as temporary:

        def save(result: Any) -> tuple[int, list[str]]:
            watched = None if kind == "parquet" or is_shown else WatchedExport(result, kind)
            with temporary.open("wb") as file:
                count = write(watched or result, file)
            return count, list(watched.remarks()) if watched else []

        (count, losses), remarks = await ask(save)
        _remark([*remarks, *losses])
    if output is not None:
        note(f"{pluralize(count, 'row')} in {output}.")


def _remark(remarks: list[str]) -> None:
    for remark in remarks:
        note(escape_controls(remark))


@contextmanager
def _delivering(output: Path | None) -> Iterator[Path]:
    """Yield the name for a file, whose content goes to `output` unless the block fails."""
    target = None if output is None else Path(os.path.realpath(output))
    if target is not None and (target.is_file() or not target.exists()):
        if not target.parent.is_dir():
            raise click.UsageError(f"There is no directory {target.parent} for --output.")
        with replacing(target) as temporary:
            temporary.touch()
            if target.exists():
                shutil.copymode(target, temporary)
            yield temporary
        return
    with TemporaryDirectory(prefix=".aegis-") as folder:
        yield (temporary := Path(folder, "result"))
        if target is not None:  # a pipe or a device
            with temporary.open("rb") as file, target.open("wb") as other:
                shutil.copyfileobj(file, other)
        else:
            with temporary.open(encoding="utf-8", newline="") as text:
                write_data(text)


def _first_rows(result: Any) -> tuple[list[str], list[tuple[Any, ...]]]:
    return names_of(result), list(islice(rows_of(result), SHOWN_ROWS_MAX + 1))


def _show(names: list[str], rows: list[tuple[Any, ...]]) -> None:
    if names == ["explain_key", "explain_value"]:
        write_data(
            f"{escape_controls(line)}\n" for _, plan in rows for line in str(plan).splitlines()
        )
        return
    cells = ([None if v is None else text_of(v) for v in row] for row in rows[:SHOWN_ROWS_MAX])
    tables.show(list(map(escape_controls, names)), cells, empty="The result has no rows.")
    if len(rows) > SHOWN_ROWS_MAX:
        note(f"These are the first {SHOWN_ROWS_MAX:,} rows. --format csv or --output gives all.")
