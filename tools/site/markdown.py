"""Makes Markdown of the plain text in help and docstrings."""

from __future__ import annotations

import re


def escaped(paragraph: str) -> str:
    """Return a paragraph as one line, in which no text outside of code is a link or a tag."""
    replacements = {"<": "&lt;", "[": r"\[", "]": r"\]", "__": r"\_\_"}
    line = " ".join(paragraph.split())
    return re.sub(r"`[^`]*`|[<\[\]]|__", lambda found: replacements.get(found[0], found[0]), line)
