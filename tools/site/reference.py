"""`python -m tools.site.reference` writes the command and Python references into their pages.

A page marks each place with `<!-- generated from NAME -->` and `<!-- end of generated text -->`.
NAME is `aegis` for the commands, or the path of a module, a class or a function.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from tools.site.api import render_api
from tools.site.commands import render_commands

REFERENCE: Final = Path(__file__).resolve().parents[2] / "docs" / "reference"
PAGES: Final = (REFERENCE / "cli.md", *sorted(REFERENCE.glob("python/*.md")))
GENERATED: Final = re.compile(
    r"(?P<start><!-- generated from (?P<name>\S+) -->).*?(?P<end><!-- end of generated text -->)",
    re.DOTALL,
)


def regenerated(page: str) -> str:
    """Return the page with the text that the source gives now."""

    def section(found: re.Match[str]) -> str:
        text = render_commands() if found["name"] == "aegis" else render_api(found["name"])
        return f"{found['start']}\n\n{text}\n\n{found['end']}"

    return GENERATED.sub(section, page)


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(regenerated(path.read_text("utf-8")), encoding="utf-8")
