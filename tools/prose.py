"""Warns of paragraphs, list items and table cells that are too long to scan. It never fails."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).resolve().parents[1]
WORDS_MAX = {"paragraph": 70, "item": 55, "cell": 40}
NOT_PROSE = re.compile(r"^( *)```.*?^\1```|<!--.*?-->", re.DOTALL | re.MULTILINE)
ITEM = re.compile(r"^ *(?:[-*]|\d+\.) ", re.MULTILINE)


def pieces(page: str) -> Iterator[tuple[str, str]]:
    """Return the kind and the text of each piece of prose; lines that a reader sees as one
    paragraph are one piece."""
    for block in re.split(r"\n\s*\n", NOT_PROSE.sub("", page)):
        if block.lstrip().startswith("|"):
            yield from (("cell", cell) for cell in re.split(r"(?<!\\)\|", block))
        else:
            paragraph, *items = ITEM.split(block)
            yield "paragraph", paragraph
            yield from (("item", item) for item in items)


def too_long(page: str) -> list[str]:
    """Return the length and the beginning of each piece that has too many words."""
    return [
        f"{kind} of {len(text.split())} words: {text.strip()[:60]}"
        for kind, text in pieces(page)
        if len(text.split()) > WORDS_MAX[kind]
    ]


if __name__ == "__main__":
    for path in sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]):
        for piece in too_long(path.read_text("utf-8")):
            print(f"warning: {path.relative_to(ROOT)}: {piece}")
