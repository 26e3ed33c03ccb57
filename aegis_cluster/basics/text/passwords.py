"""Takes passwords out of addresses and of texts that may quote one."""

from __future__ import annotations

import re
from typing import Final

_IN_URL: Final = re.compile(r"(://[^\s:/]*:)(?!\d+/[^\s@]*(?:\s|$))(?:\S*|[^/@\n]{1,200})(?=@)")
_AS_OPTION: Final = re.compile(
    r"""((?:passw(?:or)?d|pwd|secret|token|api_?key)['"]?\s*(?:=|(?<=['"]):)\s*)"""
    r"""(?:'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|\S+)""",
    re.IGNORECASE,
)
_CUT_OFF: Final = re.compile(r"(://[^\s:/@]*:)(?!\d+(?:[/?'\".,;)]|$))[^\s@]+$")


def without_passwords(text: str) -> str:
    """Put `***` for the password of `scheme://user:password@host`, and of `password=…`."""
    text = _AS_OPTION.sub(r"\1***", _IN_URL.sub(r"\1***", text))
    return _CUT_OFF.sub(r"\1***", text)
