"""A queue of waiting messages that takes about two bytes for each, and none for a run of them.

Offsets are delta and run-length encoded in 16-bit words.
"""

from __future__ import annotations

import struct
from array import array
from typing import Final

from aegis_cluster.ids import LogId

Waiting = tuple[LogId, int, int | None]
"""The log, offset and label of a message. A label packs its key's hash and its task options."""

_RUN: Final = 0x8000
"""A word below it is the distance to the next message. One above it counts consecutive ones."""
_LONGEST_RUN: Final = 0xFFFF
_JUMP: Final = 0
"""The words after this one have a log, an offset and a label, from which the queue goes on."""
_PLACE: Final = struct.Struct("=qqq")
_PLACE_WORDS: Final = _PLACE.size // 2
_NO_LABEL: Final = -1


class PackedQueue:
    """Messages in the order in which they were added. It is true while it has any."""

    __slots__ = (
        "_at", "_label", "_last_label", "_last_log", "_last_offset", "_log", "_offset", "_words",
    )  # fmt: skip

    def __init__(self, log: LogId, offset: int, label: int | None) -> None:
        """The arguments are those of the first message that will be added."""
        self._words = array("H")
        self._at = 0
        self._log = self._last_log = log
        self._offset = self._last_offset = offset - 1
        self._label = self._last_label = label

    def __bool__(self) -> bool:
        return self._at < len(self._words)

    def add(self, log: LogId, offset: int, label: int | None) -> int:
        """Add a message, and return the number of words by which the queue has grown."""
        words = self._words
        step = offset - self._last_offset
        self._last_offset = offset
        if not 0 < step < _RUN or log != self._last_log or label != self._last_label:
            self._last_log = log
            self._last_label = label
            words.append(_JUMP)
            words.frombytes(_PLACE.pack(log, offset - 1, _NO_LABEL if label is None else label))
            words.append(_RUN + 1)
            return _PLACE_WORDS + 2
        if step > 1:
            words.append(step)
        elif words and _RUN < words[-1] < _LONGEST_RUN:
            words[-1] += 1
            return 0
        else:
            words.append(_RUN + 1)
        return 1

    def take(self) -> tuple[Waiting, int]:
        """Remove the first message. Returns it with the number of words that this has freed."""
        words = self._words
        at = before = self._at
        if words[at] == _JUMP:
            self._log, self._offset, label = _PLACE.unpack_from(words, 2 * (at + 1))
            self._label = None if label == _NO_LABEL else label
            at += 1 + _PLACE_WORDS
        word = words[at]
        self._offset += word if word < _RUN else 1
        if word > _RUN + 1:
            words[at] = word - 1
        else:
            at += 1
        self._at = at
        if 2 * at >= len(words):
            del words[:at]
            self._at = 0
        return (self._log, self._offset, self._label), at - before
