"""Fills the command and Python references into their pages, for the site.

A page marks each place with `<!-- generated from NAME -->`. NAME is `aegis` for the commands, or
the path of a module, a class or a function.
"""

from __future__ import annotations

import re
from typing import Final

from tools.site.api import render_api
from tools.site.commands import render_commands

MARKER: Final = re.compile(r"^<!-- generated from (\S+) -->$", re.MULTILINE)


def filled(page: str) -> str:
    """Return the page with the generated text after each marker."""

    def section(found: re.Match[str]) -> str:
        text = render_commands() if found[1] == "aegis" else render_api(found[1])
        return f"{found[0]}\n\n{text}"

    return MARKER.sub(section, page)
