"""The only way in which commands print.

The rule it protects: text of users cannot control the terminal or begin a line. Each argument is
one line, in which `escape_controls` escapes control characters. On a terminal, sentences are broken
between words; in a pipe or a file they stay whole, so that `grep` finds them.
"""

from __future__ import annotations

import codecs
import io
import json
import os
import re
import sys
import time
from collections.abc import Iterable
from typing import Any, Final

import click

from aegis_cluster.basics.text.json_log import json_line
from aegis_cluster.basics.text.printable import escape_controls

_COLUMNS: Final = 80
"""The width of a terminal that does not report its own."""
_WORDS: Final = re.compile(r" *[^ ]+")
_PHRASES: Final = re.compile(r" *(?:`[^`]*`|[^ ])+")
"""Words, of which a command in backquotes is one."""


def escape_unwritable() -> None:
    """Let standard output escape, as JSON does, the characters that its encoding lacks."""

    def escaped(error: UnicodeError) -> tuple[str, int]:
        assert isinstance(error, UnicodeEncodeError)
        return json.dumps(error.object[error.start : error.end])[1:-1], error.end

    codecs.register_error("aegis-escape", escaped)
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.lower() != "utf-8":
        sys.stdout.reconfigure(errors="aegis-escape")


class MessageFormat:
    """How a command prints its own sentences.

    are_json: whether they are printed as the lines of a log in JSON, for its collector.
    """

    are_json = False


def say(*lines: str, colour: str | None = None, err: bool = False, level: str = "info") -> None:
    """Print sentences for people.

    err: to standard error.
    level: for a log in JSON.
    """
    if MessageFormat.are_json:
        fields = {"process": os.getpid(), "job": None, "source": "aegis"}
        write(*(json_line(time.time(), level, line, **fields) for line in lines), err=err)
        return
    columns = terminal_width(err=err)
    for line in lines:
        for part in wrapped(escape_controls(line), columns):
            click.echo(coloured(part, colour), err=err)


def note(*lines: str) -> None:
    """Print a hint, a step or an error; they go to standard error."""
    say(*lines, err=True)


def write(*records: str | tuple[str, ...], err: bool = False) -> None:
    """Print lines that programs read, too, so they are never broken. A tuple has fields, which
    tabs separate."""
    stream = sys.stderr if err else sys.stdout
    for record in records:
        line = (
            escape_controls(record)
            if isinstance(record, str)
            else "\t".join(map(escape_controls, record))
        )
        stream.write(f"{line}\n")
    stream.flush()


def write_data(lines: Iterable[str]) -> None:
    """Print the lines of a file. A pipe gets them exactly, for the program that reads them."""
    if sys.stdout.isatty():
        write(*(line.rstrip("\r\n") for line in lines))
    else:
        sys.stdout.writelines(lines)


def overwrite(line: str) -> None:
    """Show a line on standard error, which the next one replaces."""
    click.echo(f"{escape_controls(line)}\r", nl=False, err=True)


def write_json(value: object, *, err: bool = False, **options: Any) -> None:
    """Print a value as JSON."""
    click.echo(escape_controls(json.dumps(value, **options)), err=err)


def write_exact_json(value: object, *, before: str = "", end: str = "\n") -> None:
    """Print users' data as JSON, or an element of a list between `before` and `end`."""
    from aegis_cluster.wire.exact_json import text_of

    click.echo(escape_controls(before + text_of(value)) + end, nl=False)


def write_row(cells: list[tuple[str, str | None]]) -> None:
    """Print a line of a table, from fragments of text with their colours."""
    click.echo(
        "".join(coloured(escape_controls(text), colour) for text, colour in cells).rstrip(" ")
    )


def coloured(text: str, colour: str | None) -> str:
    """Text in a colour, or "bold". Only a terminal gets it."""
    if colour is None or os.environ.get("NO_COLOR"):
        return text
    return click.style(text, bold=True) if colour == "bold" else click.style(text, fg=colour)


def terminal_width(*, err: bool = False) -> int | None:
    """The number of columns of the terminal; None if the output goes elsewhere."""
    stream = sys.stderr if err else sys.stdout
    if not stream.isatty():
        return None
    if (given := os.environ.get("COLUMNS", "")).isdecimal() and int(given):
        return int(given)
    try:
        return os.get_terminal_size(stream.fileno()).columns or _COLUMNS
    except OSError:
        return _COLUMNS


def width_of(text: str) -> int:
    """The number of columns that a text takes."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def wrapped(line: str, columns: int | None) -> list[str]:
    """Break a line at spaces, so that its parts fit. A longer word stays whole, and so does a
    command in backquotes if it fits. An indented line goes on a little further in."""
    if columns is None or width_of(line) <= columns:
        return [line]
    indent = " " * (len(line) - len(line.lstrip(" ")) + 2) if line.startswith(" ") else ""
    parts = [""]
    for phrase in _PHRASES.findall(line):
        fits = width_of(indent + phrase.lstrip(" ")) <= columns
        for word in [phrase] if fits else _WORDS.findall(phrase):
            if parts[-1] and width_of(parts[-1] + word) > columns:
                parts.append(indent + word.lstrip(" "))
            else:
                parts[-1] += word
    return parts
