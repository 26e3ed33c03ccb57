"""Renders the signatures and docstrings of the Python API as Markdown."""

from __future__ import annotations

import re
import textwrap
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import griffe

import aegis_cluster
from tools.site.docstrings import Conventions
from tools.site.markdown import escaped

if TYPE_CHECKING:
    from collections.abc import Iterator

LINE_LENGTH: Final = 100
STARS: Final = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}


def render_api(path: str) -> str:
    """Return the sections for a class or a function, or for all that a module exports."""
    found = _package().modules_collection[path]
    if not found.is_module:
        return "\n\n".join(_paragraphs(found))
    members = [member for _, member in sorted(found.members.items()) if member.is_public]
    return "\n\n".join(text for member in members for text in _paragraphs(member))


@cache
def _package() -> Any:
    return griffe.load(
        "aegis_cluster",
        search_paths=[Path(aegis_cluster.__file__).parents[1]],
        extensions=griffe.load_extensions(Conventions),
        allow_inspection=False,
    )


def _paragraphs(member: Any, owner: str = "") -> Iterator[str]:
    if member.name.startswith("_") or member.is_module or not member.has_docstrings:
        return
    yield f"### `{owner}.{member.name}`" if owner else f"## `{member.name}`"
    if signature := _signature(member):
        yield f"```text\n{signature}\n```"
    yield from _docstring(member)
    if member.is_class:
        if "__init__" in member.all_members:
            yield from _docstring(member.all_members["__init__"])
        for _, inner in sorted(member.all_members.items()):
            yield from _paragraphs(inner, member.name)


def _docstring(member: Any) -> Iterator[str]:
    text = member.docstring.value if member.docstring else ""
    for paragraph in filter(str.strip, re.split(r"\n\n+|\n(?=- )", text)):
        if paragraph.startswith("    "):
            yield f"```text\n{textwrap.dedent(paragraph)}\n```"
        else:
            yield escaped(paragraph)


def _signature(member: Any) -> str:
    if member.is_attribute:
        return f"{member.name}: {member.annotation}" if member.annotation else ""
    parameters = list(_parameters(member))
    if member.is_class and not parameters:
        return ""
    start = f"async {member.name}(" if "async" in member.labels else f"{member.name}("
    end = f") -> {member.returns}" if member.is_function and member.returns else ")"
    line = start + ", ".join(parameters) + end
    if len(line) <= LINE_LENGTH:
        return line
    return "\n".join([start, *(f"    {parameter}," for parameter in parameters), end])


def _parameters(member: Any) -> Iterator[str]:
    has_star = False
    for parameter in member.parameters:
        if parameter.name in {"self", "cls"}:
            continue
        text = STARS.get(parameter.kind, "") + parameter.name
        if parameter.annotation:
            text += f": {parameter.annotation}"
        if parameter.kind in STARS:
            has_star = True
        elif parameter.default is not None:
            text += f" = {parameter.default}"
        if parameter.kind is griffe.ParameterKind.keyword_only and not has_star:
            has_star = True
            yield "*"
        yield text
