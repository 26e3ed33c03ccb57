"""Lists the Python names that a release's manual and examples show. Later releases keep these.

python -m tests.released.manual >tests/data/released/VERSION/manual.json
"""

from __future__ import annotations

import inspect
import json
import pkgutil
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import aegis_cluster
from tests.released.describe import describe

IMPORT = re.compile(r"from (aegis_cluster[\w.]*) import (\([^)]*\)|.*)")
DOTTED = re.compile(r"(?<![\w/])aegis_cluster(?:\.\w+)+")
HEADING = re.compile(r"(?m)^#{2,3} `([\w.]+)`$")
GENERATED = re.compile(r"<!-- generated from ([\w.]+) -->")
RUNS_WHEN_IMPORTED = {"aegis_cluster.integrations.django.worker"}


def value_of(name: str):
    """Return what a dotted name stands for, or None."""
    if name in RUNS_WHEN_IMPORTED:
        return find_spec(name)
    try:
        return pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return None


def exists(name: str) -> bool:
    """Whether a name exists. A field of a dataclass need not be an attribute of its class."""
    owner, _, member = name.rpartition(".")
    return value_of(name) is not None or member in members_of(owner)


def members_of(name: str) -> list[str]:
    return list(describe(value_of(name)).get("members", ())) if name else []


def names_in(page: str):
    yield from DOTTED.findall(page)
    for module, imported in IMPORT.findall(page):
        yield from (f"{module}.{name}" for name in re.findall(r"\w+", imported))
    parts = GENERATED.split(page)
    for source, section in zip(parts[1::2], parts[2::2], strict=True):
        module = source if inspect.ismodule(value_of(source)) else source.rpartition(".")[0]
        yield from (f"{module}.{name}" for name in HEADING.findall(section))


def text_of(file: Path) -> str:
    """Return a page as the site has it. Up to 0.7, the generated text was committed."""
    text = file.read_text()
    if not GENERATED.search(text) or "<!-- end of generated text -->" in text:
        return text
    from tools.site.reference import filled  # needs the extra `docs`

    return filled(text)


def shown_names(root: Path) -> list[str]:
    """A member of a class counts if it has a heading, or if any page has it after a dot."""
    files = [root / "README.md", *root.glob("docs/**/*.md"), *root.glob("examples/**/*.py")]
    pages = [text_of(file) for file in files if "internals" not in file.relative_to(root).parts]
    errors = re.findall(r"`(\w+)`", (root / "docs/reference/errors.md").read_text())
    names = {name for page in pages for name in names_in(page)}
    names |= {f"aegis_cluster.errors.{name}" for name in errors}
    used = {word for page in pages for word in re.findall(r"[.`](\w+)", page)}
    members = {f"{name}.{one}" for name in names for one in members_of(name) if one in used}
    return sorted(filter(exists, names | members))


if __name__ == "__main__":
    json.dump(shown_names(Path(aegis_cluster.__file__).parents[1]), sys.stdout, indent=0)
