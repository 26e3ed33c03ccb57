"""Finds a fragment of the manual, and runs it with the names and data that its page assumes."""

from __future__ import annotations

import ast
import inspect
import io
import shlex
from contextlib import redirect_stdout
from pathlib import Path
from unittest import mock

import aegis_cluster
from aegis_cluster import event, stream
from aegis_cluster.cli import app
from tests.pages.blocks import ROOT, UNNAMED, blocks, file_name

IMPORTED = {
    aegis_cluster: ("Background", "Postpone", "Schedule", "Worker"),
    event: ("ProjectionRunner", "SubjectKeys"),
    stream: ("DatabaseSink", "StreamProcessor", "TableSink"),
}
"""The names that fragments use without importing them."""
NO_FRAGMENTS = ("python", "console", "text", "json")
"""Whole programs and sessions, which `test_programs` runs, and drawings and outputs."""


def fragments_of(page):
    text = (ROOT / "docs" / f"{page}.md").read_text("utf-8")
    unsaved = (block for block in blocks(text) if file_name(block) == UNNAMED)
    return [block.text for block in unsaved if block.language not in NO_FRAGMENTS]


def fragment(page, words, replacements=None):
    """Return the only fragment of a page that contains `words`.

    replacements: the test's addresses and paths, by the examples that the page has in their place.
    """
    texts = [text for text in fragments_of(page) if words in text]
    assert len(texts) == 1, f"{len(texts)} fragments of {page} contain {words!r}."
    (text,) = texts
    for example, actual in (replacements or {}).items():
        assert example in text, f"The fragment no longer contains {example!r}."
        text = text.replace(example, str(actual))
    return text


def _evaluate(code, names):
    names["aegis_cluster"] = aegis_cluster
    names |= {name: getattr(module, name) for module in IMPORTED for name in IMPORTED[module]}
    flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    return eval(compile(code, "<fragment>", "exec", flags), names)


def execute(code, **names):
    """Run Python code, and return its variables."""
    assert not inspect.iscoroutine(_evaluate(code, names)), "Use `execute_async`."
    return names


async def execute_async(code, **names):
    """Run Python code that contains `await`, and return its variables."""
    await _evaluate(code, names)
    return names


def value_of(expression, **names):
    return execute(f"value = {expression}", **names)["value"]


def words_of(line):
    return shlex.split(line, comments=True)


def variables_of(lines):
    """Return the environment variables that these lines of a shell set."""
    return dict(word.split("=", 1) for word in words_of(lines) if word != "export")


def aegis(line, codes=(0,)):
    """Run a command line in this process, agree to its questions, and return its output."""
    command, _, file = line.partition(" > ")
    program, *arguments = words_of(command)
    assert program == "aegis", line
    output = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
    keyboard = io.StringIO("y\n")
    keyboard.isatty = lambda: True
    with redirect_stdout(output), mock.patch("sys.stdin", keyboard):
        code = app.run(arguments)
    printed = output.buffer.getvalue().decode()
    assert code in codes, f"{line}\n{printed}"
    if file:
        Path(*words_of(file)).write_text(printed, "utf-8")
    return printed


def session(lines):
    """Run command lines one after another, and return the output of each."""
    return [aegis(line) for line in lines.splitlines()]
