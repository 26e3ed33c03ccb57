"""Text from other programs or people, made safe for a terminal or a log.

The rule it protects: such text cannot control the terminal (colours, titles, cursor), reverse the
direction of writing, or look like a separate line.
"""

from __future__ import annotations

import json
import re
from typing import Final

_UNSAFE_CHARACTERS: Final = re.compile(
    r"[\x00-\x1f\x7f-\x9f"  # control characters
    r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # the direction of writing
    r"\u2028\u2029\ud800-\udfff]"  # ends of lines and paragraphs, lone surrogates
)


def escape_controls(text: str) -> str:
    r"""Escape control characters as JSON does: `\n` for a new line, `\u001b` for an escape. The
    result is one line. JSON text keeps its meaning."""
    return text if text.isprintable() else _UNSAFE_CHARACTERS.sub(_escaped, text)


def escape_controls_in_lines(text: str) -> str:
    """Call `escape_controls` for each line of a text."""
    return "\n".join(map(escape_controls, text.split("\n")))


def _escaped(match: re.Match[str]) -> str:
    character = match[0]
    return json.dumps(character)[1:-1] if character != "\x7f" else "\\u007f"
