"""Keeps a spreadsheet from running the text in a CSV file, in a way that an import undoes."""

from __future__ import annotations

import re
from typing import Final

_FORMULA: Final = re.compile(r"'*(\s*[=+\-@\uff1d\uff0b\uff0d\uff20]|[\t\r\n])")
_NUMBER: Final = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?")


def guarded(text: str) -> str:
    """Put an apostrophe before a text such as `=1+1`."""
    return f"'{text}" if _FORMULA.match(text) and not _NUMBER.fullmatch(text) else text


def unguarded(cell: str) -> str:
    """Return the text that `guarded` has made this cell of."""
    return cell[1:] if guarded(cell[1:]) == cell else cell
