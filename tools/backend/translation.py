"""Lets mypyc translate the modules that `settings.toml` lists into C.

The idea: mypyc reads a copy of the package, in which all other modules are only outlines. Checking
their functions would take longer than the translation.

The rule it protects: mypyc sees the same libraries in every environment, so users get the code that
was tested and measured.
"""

from __future__ import annotations

import ast
import contextlib
import re
import shlex
import sys
import tomllib
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from setuptools import Extension

ROOT: Final = Path(__file__).resolve().parents[2]
PACKAGE: Final = "aegis_cluster"
TYPED_LIBRARIES: Final = ("msgspec", "zmq")
"""mypyc reads their types. All that comes from other libraries is `Any`."""
MYPY_OPTIONS: Final = (
    "--config-file=",
    "--cache-dir=/dev/null",
    "--no-site-packages",
    "--ignore-missing-imports",
    "--follow-imports=silent",
)


def settings() -> dict[str, list[str]]:
    return tomllib.loads(Path(__file__).with_name("settings.toml").read_text("utf-8"))


def hot_modules() -> list[str]:
    """The files to compile."""
    listed = settings()
    found = {path for one in listed["compiled"] for path in (ROOT / PACKAGE).glob(f"{one}.py")}
    found -= {ROOT / PACKAGE / f"{one}.py" for one in listed["interpreted"]}
    return sorted(str(path.relative_to(ROOT)) for path in found if path.stem != "__init__")


def translate(work: Path) -> list[Extension]:
    """Write the C files below `work`. Return the library with all code, and each module's stub."""
    if missing := [name for name in ("mypyc", *TYPED_LIBRARIES) if not find_spec(name)]:
        sys.exit(
            f"The compiled build cannot import {', '.join(missing)}. Use build isolation, or first"
            f" run: pip install {shlex.join(settings()['compile-requires'])}"
        )
    from mypyc.build import mypycify

    for name in TYPED_LIBRARIES:
        (work / name).symlink_to(Path(find_spec(name).origin).parent)
    hot = hot_modules()
    for path in (ROOT / PACKAGE).rglob("*.py"):
        name, source = str(path.relative_to(ROOT)), path.read_text("utf-8")
        (work / name).parent.mkdir(parents=True, exist_ok=True)
        (work / name).write_text(with_imports(source) if name in hot else outline(source), "utf-8")
    with contextlib.chdir(work):  # tracebacks name files by their path from here
        return mypycify(
            [*MYPY_OPTIONS, *hot], group_name=PACKAGE, multi_file=True, target_dir=str(work / "c")
        )


def with_imports(source: str) -> str:
    """A compiled dataclass needs the types of its fields. Our modules never import in a circle."""
    return source.replace("\nif TYPE_CHECKING:\n", "\nif True:\n")


def outline(source: str) -> str:
    """Drop the bodies of functions, unless they may define an attribute or make a generator."""
    lines = source.split("\n")
    for function in reversed([*functions(ast.parse(source))]):
        first = function.body[0]
        body = slice(first.lineno - 1, function.end_lineno)
        indent = lines[body.start][: first.col_offset]
        is_plain = indent.isspace() and not hasattr(first, "decorator_list")
        if is_plain and not tells_types("\n".join(lines[body])):
            lines[body] = [f"{indent}assert False"]  # with `...`, a method would count as abstract
    return "\n".join(lines)


def functions(scope: ast.Module | ast.ClassDef) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            yield from functions(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def tells_types(body: str) -> bool:
    return bool(
        re.search(r"\byield\b|\b(self|cls)\.\w+([:,)].*)? =\s|\bas self\.|self\.\w+: ", body)
    )
