"""Checks the source for private words, vague docstrings, repeated class names, and large classes.

The exceptions and numbers at the top may only shrink. The modules are parsed, not imported.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = "aegis_cluster"
FOLDERS = (PACKAGE, "chaos", "tools/benchmarks")

STANDARD_TERMS = {
    "census": "summary",
    "desk": "manager, router",
    "era": "epoch",
    "fact": "record, status",
    "filing": "flush",
    "fold": "state machine, apply",
    "founder": "initial member",
    "founding": "bootstrap",
    "ledger": "table",
    "outlast": "retry",
    "parcel": "batch",
    "patience": "timeout",
    "piece": "chunk",
    "reign": "epoch",
    "room": "capacity, space",
    "shelve": "spill",
    "shipment": "batch",
    "standing": "status, watermark",
    "survey": "status snapshot",
    "tell": "notify, report, log",
    "told": "notified, reported",
    "trouble": "problem",
}
"""The words that no name may contain, and the terms to use instead."""

RELEASED_NAMES = {
    "aegis_cluster/cdc/targets/postgres.py": {"pieces"},
    "aegis_cluster/cdc/targets/sqlite.py": {"pieces"},
    "aegis_cluster/cdc/targets/target.py": {"pieces"},
    "aegis_cluster/cdc/mysql/reader.py": {"room_after"},
    "aegis_cluster/cdc/postgres/reader.py": {"room_after"},
    "aegis_cluster/cdc/source_thread.py": {"room_after"},
    "aegis_cluster/cdc/sqlite/source.py": {"room_after"},
    "aegis_cluster/event/projections/base.py": {"fold"},
    "aegis_cluster/http/ui/shapes.py": {"troubled"},
    "aegis_cluster/testing/load/projections.py": {"fold"},
    "aegis_cluster/testing/plan.py": {"wall_patience_ms"},
    "aegis_cluster/wire/protocol.py": {"STANDING", "SURVEY"},
    "aegis_cluster/wire/values.py": {"fold"},
    "chaos/age/programs.py": {"fold"},
    "chaos/age/long_lived.py": {"fold"},
    "chaos/event_order.py": {"wall_patience_ms"},
}
"""Names with such words that programs, requests or JSON of earlier releases contain, by file."""

VAGUE_OPENINGS = (
    "That", "Those", "It", "Its", "What", "They", "Their", "These", "This", "The same", "Such",
    "One that", "Raises", "Returns",
)  # fmt: skip
CLASSES_WITH_ONE_NAME_MAX = 4
CLASS_METHODS = 40
LARGE_CLASSES_MAX = 17
"""The number of the package's classes with more than `CLASS_METHODS` methods."""

_PRIVATE_WORD = re.compile(rf"({'|'.join(STANDARD_TERMS)})(s|es|d|ed|ing)?")
_VAGUE_DOCSTRING = re.compile(rf'^ *r?"""\s*((?:{"|".join(VAGUE_OPENINGS)})\b.*)', re.MULTILINE)
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


@cache
def sources_in(folder):
    """Return the text of each module below a folder, by its path in the repository."""
    paths = sorted((ROOT / folder).rglob("*.py"))
    return {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in paths}


@cache
def has_private_word(name):
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)
    return any(_PRIVATE_WORD.fullmatch(word.lower()) for word in words)


def defined_names(source):
    """Yield the names that a module defines. Those that it only uses may be a library's."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Name(name, ast.Store()) | ast.Attribute(_, name, ast.Store()) | ast.arg(name):
                yield name
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                yield name
            case ast.alias(_, str(name)) | ast.ExceptHandler(_, str(name)):
                yield name
            case ast.MatchAs(_, str(name)):
                yield name


def private_names(sources):
    """Return the names with a private word, by file. A file's own name and folders count too."""
    found = {}
    for path, source in sources.items():
        names = set(filter(has_private_word, path.split("/")))
        if any(map(has_private_word, set(re.findall(r"\w+", source)))):  # parsing is slow
            names.update(filter(has_private_word, defined_names(source)))
        if names:
            found[path] = names
    return found


def vague_docstrings(sources):
    return [
        f"{path}: {line}"
        for path, source in sources.items()
        for line in _VAGUE_DOCSTRING.findall(source)
    ]


def repeated_class_names(sources):
    counts = Counter(re.findall(r"^class _?(\w+)", "\n".join(sources.values()), re.MULTILINE))
    return {name: count for name, count in counts.items() if count > CLASSES_WITH_ONE_NAME_MAX}


def large_classes(sources):
    """Return the classes with many methods. Overloads and setters count once."""
    return [
        f"{path}: {node.name}"
        for path, source in sources.items()
        if source.count("def ") > CLASS_METHODS
        for node in ast.parse(source).body
        if isinstance(node, ast.ClassDef)
        and len({part.name for part in node.body if isinstance(part, _FUNCTIONS)}) > CLASS_METHODS
    ]


def test_names_use_standard_terms():
    """An exception that is no longer needed fails too, so that the list shrinks."""
    sources = {path: text for folder in FOLDERS for path, text in sources_in(folder).items()}
    assert private_names(sources) == RELEASED_NAMES


def test_docstrings_begin_with_a_verb_or_a_noun():
    assert vague_docstrings(sources_in(PACKAGE)) == []


def test_few_classes_share_a_name():
    assert repeated_class_names(sources_in(PACKAGE)) == {}


def test_there_are_no_more_large_classes():
    found = large_classes(sources_in(PACKAGE))
    assert len(found) <= LARGE_CLASSES_MAX, found


# ---- the checks can fail


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("class GroupFacts: ...", "GroupFacts"),
        ("async def take_survey(): ...", "take_survey"),
        ("def wait(*, patience_s): ...", "patience_s"),
        ("NO_ROOM = 28", "NO_ROOM"),
        ("self._told = True", "_told"),
        ("[0 for piece in data]", "piece"),
        ("import table as ledger", "ledger"),
    ],
)
def test_a_private_word_in_a_name_is_found(source, name):
    assert private_names({"a.py": source}) == {"a.py": {name}}


def test_a_private_word_in_a_path_is_found():
    assert private_names({"founding/census.py": ""}) == {
        "founding/census.py": {"founding", "census.py"}
    }


def test_longer_words_prose_and_names_of_libraries_are_allowed():
    assert private_names({"folder.py": "factory = generate(file.tell())  # no room"}) == {}


@pytest.mark.parametrize("opening", VAGUE_OPENINGS)
def test_a_vague_opening_is_found(opening):
    source = f'def first():\n    """{opening} x."""\ndef second():\n    """Items of x."""\n'
    assert vague_docstrings({"a.py": source}) == [f'a.py: {opening} x."""']


def test_a_class_name_that_is_used_too_often_is_found():
    sources = {f"{number}.py": "class Reader: ..." for number in range(CLASSES_WITH_ONE_NAME_MAX)}
    assert repeated_class_names(sources) == {}
    sources["last.py"] = "class _Reader: ..."
    assert repeated_class_names(sources) == {"Reader": CLASSES_WITH_ONE_NAME_MAX + 1}


def test_a_large_class_is_found():
    methods = "".join(f"    def method_{number}(self): ...\n" for number in range(CLASS_METHODS))
    source = f"class Small:\n{methods}class Large:\n{methods}    async def last(self): ...\n"
    assert large_classes({"a.py": source}) == ["a.py: Large"]
