"""The place where `integrations.opentelemetry` plugs into publishing and jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from contextlib import AbstractContextManager
    from datetime import datetime


class Tracer(Protocol):
    def sending(self, topic: str) -> AbstractContextManager[object]:
        """Return the span around a call that publishes."""

    def headers(self, given: Sequence[tuple[str, bytes | None]]) -> list[tuple[str, bytes | None]]:
        """Return the headers that carry the current trace, for a message with these others."""

    def name_job(self, task: str) -> None:
        """Put the name of a task into the span of the current job."""

    def end_job(self, job: object, error: BaseException) -> None:
        """End and export the span of a job that does not end, before its process is killed."""

    def lost_job(
        self, message: object, topic: str, task: str, begun: datetime, error: BaseException
    ) -> None:
        """Make up for the span of an attempt whose process was killed."""


tracer: Tracer | None = None
