"""No paragraph, list item or table cell of a page is too long to scan."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest

from tests.pages.test_links import PAGES, ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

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


def walls(page: str) -> list[str]:
    """Return the length and the beginning of each piece that has too many words."""
    return [
        f"{kind} of {len(text.split())} words: {text.strip()[:60]}"
        for kind, text in pieces(page)
        if len(text.split()) > WORDS_MAX[kind]
    ]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_a_page_has_no_wall_of_text(page: Path) -> None:
    """If this fails, give each idea its own paragraph or item, or a section instead of a cell."""
    assert walls(page.read_text("utf-8")) == []


@pytest.mark.parametrize(
    ("kind", "form"),
    [("paragraph", "{}\nend"), ("item", "Text:\n- short\n- {}\n  end"), ("cell", "| a | {} end |")],
)
def test_one_word_too_many_is_found(kind: str, form: str) -> None:
    assert walls(form.format("word " * (WORDS_MAX[kind] - 1))) == []
    (found,) = walls(form.format("word " * WORDS_MAX[kind]))
    assert found.startswith(kind)
