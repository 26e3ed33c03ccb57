"""Paces the attempts and the warnings of a sink whose database is unavailable."""

from __future__ import annotations

import logging
from typing import Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.databases.errors import error_line

LOG = logging.getLogger(__name__)
BACKOFF: Final = Backoff(0.1, 2.0)


class Outage:
    """One time in which a database does not answer."""

    def __init__(self, application_id: str) -> None:
        self._application = application_id
        self._pauses = RetryDelays(BACKOFF)
        self._warning = RepeatedWarning(LOG)
        self.why = ""

    def pause_s(self, error: BaseException) -> float:
        """Report a failed attempt, and return the pause before the next one."""
        self.why = f"{error_line(error)}."
        text = f"{self._application} waits for the database of a sink: {self.why}"
        self._warning.warn("waits", text)
        return self._pauses.next_s()
