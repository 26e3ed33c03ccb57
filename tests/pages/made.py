"""Generates docs/api.md from docstrings and docs/cli.md from the texts of `--help`.

    python -m tests.pages.made

writes both pages; `test_made.py` fails when they are out of date.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.pages import api_page, cli_page

DOCS: Final = Path(__file__).resolve().parents[2] / "docs"
MADE: Final = "<!-- made by `python -m tests.pages.made` -->"
PAGES: Final = {
    "api.md": lambda: f"# Python API\n{MADE}\n\n" + "\n\n".join(api_page.parts()) + "\n",
    "cli.md": lambda: f"# Commands\n{MADE}\n\n" + "\n\n".join(cli_page.parts()) + "\n",
}

if __name__ == "__main__":
    for page, make in PAGES.items():
        (DOCS / page).write_text(make(), encoding="utf-8")
