"""Defines the state and the timers that the functions of `process` have for each key."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from aegis_cluster.basics import arguments
from aegis_cluster.basics.quantities import is_number
from aegis_cluster.errors import Misuse
from aegis_cluster.stream.event_time import TIME_MS_MAX, milliseconds, moment_of
from aegis_cluster.stream.windows import span_ms

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Span


class Timer(NamedTuple):
    """A timer that fires.

    timestamp: the event time for which it was set.
    """

    key: Any
    name: str
    timestamp: datetime


class State:
    """The state of one key, during one call. It is stored unless the call raises an error.

    value: what the key keeps, which may be changed in place. None at first; None deletes it.
    """

    __slots__ = ("_dues", "_now_ms", "value")

    def __init__(self, value: Any, dues: dict[str, int], now_ms: int) -> None:
        self.value = value
        self._dues = dues
        self._now_ms = now_ms

    @property
    def timers(self) -> dict[str, datetime]:
        """The key's pending timers, by name."""
        return {name: moment_of(due) for name, due in self._dues.items()}

    def set_timer(self, when: datetime | Span, name: str = "") -> None:
        """Set the key's timer of this name, or move it.

        when: an event time, or a duration such as "10m" after the current record or timer.
        """
        arguments.instance(name, str, "A timer's name", "give text")
        if is_number(when):
            raise Misuse(f'set_timer({when!r}) is ambiguous; give a datetime, or "10m".')
        if isinstance(when, datetime):
            self._dues[name] = milliseconds(when, "A timer's time")
        else:
            self._dues[name] = min(self._now_ms + span_ms(when, "when", least=0), TIME_MS_MAX)

    def cancel_timer(self, name: str = "") -> None:
        """Remove the key's timer of this name, if it is set."""
        self._dues.pop(name, None)

    def clear(self) -> None:
        """Delete the key's value and all its timers."""
        self.value = None
        self._dues.clear()
