"""Puts settings into the text of a TOML file, and keeps its comments and its layout."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Mapping
from typing import Final

_TEXT: Final = r"""\"[^"]*"|'[^']*'"""
_VALUE: Final = rf"""{_TEXT}|\w+|\[(?:{_TEXT}|[^]"'])*]"""
"""A text, a number or a list, which may have several lines."""


def with_settings(text: str, settings: Mapping[str, object]) -> str:
    """Return the text with these settings, which are given by dotted keys such as "node.http".

    Raises `ValueError` unless the result means the same as the text and these settings, as with a
    table that is written in braces.
    """
    meant = tomllib.loads(text)
    for dotted, value in settings.items():
        *path, key = dotted.split(".")
        table = meant
        for name in path:
            table = table.setdefault(name, {})
        table[key] = value
        text = _with_line(text, ".".join(path), key, json.dumps(value))
    if tomllib.loads(text) != meant:
        raise ValueError("the new lines would mean something else")
    return text


def _with_line(text: str, table: str, key: str, value: str) -> str:
    """Replace the value of a key, or put its line after the last setting of the table. A missing
    table is added at the end."""
    lines = text.rstrip("\n").split("\n")
    line = f"{key} = {value}"
    headers = {
        number: heading[1]
        for number, text_line in enumerate(lines)
        if (heading := re.match(r"\s*\[\s*([\w.]+)\s*]", text_line))
    }
    start = next((number for number, name in headers.items() if name == table), None)
    if start is None:
        lines += ["", f"[{table}]", line]
    else:
        end = next((number for number in headers if number > start), len(lines))
        body = "\n".join(lines[start:end])
        if old := re.search(rf"(?m)^\s*{key}\s*=\s*({_VALUE})", body):
            lines[start:end] = [body[: old.start(1)] + value + body[old.end(1) :]]
            return "\n".join(lines) + "\n"
        while lines[end - 1].strip()[:1] in ("", "#"):
            end -= 1
        lines.insert(end, line)
    return "\n".join(lines) + "\n"
