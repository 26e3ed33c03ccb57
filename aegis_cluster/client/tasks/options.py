"""The options of a task."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Literal, TypedDict

from aegis_cluster.basics.options import (
    OptionKind,
    Options,
    duration,
    integer,
    one_of,
    option,
    plain_value,
)
from aegis_cluster.basics.quantities import Seconds  # noqa: TC001 - editors resolve the keys
from aegis_cluster.client.message import to_ms
from aegis_cluster.limits import MESSAGE_DELAY_MS_MAX, NACK_DELAY_MS_MAX
from aegis_cluster.wire.task_header import DELIVERIES_MAX, PRIORITIES, ExecutionOptions, TaskHeader

type Priority = Literal["high", "normal", "low"]

_SPAN: Final = duration(1, MESSAGE_DELAY_MS_MAX)


def _expiry(value: object) -> object:
    if not isinstance(value, datetime):
        return _SPAN.parse(value)
    if value.utcoffset() is None:
        raise ValueError(value)
    return value


@dataclass(frozen=True, slots=True)
class TaskConfig(Options):
    """The options that travel with a task; see `engine.enqueue`."""

    priority: str | None = option(one_of(*PRIORITIES))
    expires: Seconds | datetime | None = option(
        OptionKind(f"a datetime with a time zone, or {_SPAN.allowed}", _expiry)
    )
    max_deliveries: int | None = option(integer(1, DELIVERIES_MAX))
    time_limit: Seconds | None = option(duration(1, NACK_DELAY_MS_MAX))
    retry_delay: Seconds | None = option(duration(0, NACK_DELAY_MS_MAX))

    def header(self, from_ms: int) -> TaskHeader:
        """Return the header that carries these options.

        from_ms: the time of day from which a duration in `expires` counts.
        """
        expires = plain_value(self, "expires")
        if expires is not None:
            expires = max(0, to_ms(expires)) if isinstance(expires, datetime) else from_ms + expires
            expires = min(expires, 2**47)
        limit_ms = plain_value(self, "time_limit")
        delay_ms = plain_value(self, "retry_delay")
        terms = ExecutionOptions("", expires, limit_ms, delay_ms)
        return TaskHeader(
            PRIORITIES.index(self.priority or "normal"), self.max_deliveries or 0, terms
        )


class TaskOptions(TypedDict, total=False):
    """Keywords of `engine.enqueue` that travel with the task."""

    priority: Priority | None
    expires: Seconds | datetime | None
    max_deliveries: int | None
    time_limit: Seconds | None
    retry_delay: Seconds | None


class EnqueueOptions(TaskOptions, total=False):
    """All keywords of `engine.enqueue` that describe the task."""

    key: str | bytes | None
    headers: Mapping[str, str | bytes] | None
    unique: str | None
    id: str | None
    delay: Seconds | None
    at: datetime | None
