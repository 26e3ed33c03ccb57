"""Finds the line of a user's program at which an exception arose."""

from __future__ import annotations

import os
import sys
import traceback
from typing import Final

_KEPT: Final = "_aegis_line"
_NOT_USERS: Final = frozenset({"aegis_cluster", *sys.stdlib_module_names})


def user_code_location(error: BaseException) -> str:
    """Return a note such as " (shop.py, line 7, in price)" for the end of a message, or "".

    It is the innermost line of the user's own files, or else the call of an installed library.
    """
    frames = [
        (frame.f_code, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _NOT_USERS
    ]
    if not frames:
        return str(getattr(error, _KEPT, ""))
    user_frames = [frame for frame in frames if f"-packages{os.sep}" not in frame[0].co_filename]
    code, line = user_frames[-1] if user_frames else frames[0]
    try:
        file = code.co_filename.removeprefix(os.getcwd() + os.sep)
    except OSError:  # the directory was removed
        file = code.co_filename
    return f" ({file}, line {line}, in {code.co_name})"


def copy_code_location(error: BaseException, copy: BaseException) -> None:
    """Store the place of an error in what is pickled for it, because that loses the traceback."""
    vars(copy)[_KEPT] = user_code_location(error)
