"""Defines the settings of a processor. Every field is a keyword of `StreamProcessor(…)`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal, TypedDict

from aegis_cluster.basics.arguments import INTEGER_MAX
from aegis_cluster.basics.options import (
    ANY_SIZE,
    OptionKind,
    Options,
    integer,
    invalid_option,
    one_of,
    option,
    parse_options,
)
from aegis_cluster.basics.quantities import SECONDS_ALLOWED, duration_ms
from aegis_cluster.client.plans import checked_on_edit
from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.stream.topology import own_topic

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.basics.quantities import Seconds

ANY = OptionKind("any text", lambda value: value)


def _exemptions(value: Any) -> dict[str, str]:
    """Return the edit that is named for each step; "" if none is."""
    names = (value,) if isinstance(value, str) else value
    edits = dict(names) if isinstance(names, Mapping) else dict.fromkeys(names, "")
    if not all(isinstance(text, str) for text in (*edits, *edits.values())):
        raise ValueError(value)
    return edits


STEPS = OptionKind(
    "a list with names of steps, or the dict that a refusal has printed", _exemptions, is_kept=True
)


def span(least_ms: int) -> OptionKind:
    """A duration of at least `least_ms`, which is stored as a `timedelta`."""

    def parse(value: object) -> timedelta:
        span_ms = duration_ms(value)
        if span_ms < least_ms:
            raise ValueError(value)
        return timedelta(milliseconds=span_ms)

    return OptionKind(f"{SECONDS_ALLOWED}, {least_ms} ms or more", parse, is_kept=True)


class ProcessorOptions(TypedDict, total=False):
    """Keywords of `StreamProcessor`; each as in `ProcessorSettings`."""

    on_error: Literal["stop", "skip", "dead_letter"]
    dead_letter: str | None
    commit_interval: Seconds
    idle_timeout: Seconds | None
    close_after_idle: Seconds | None
    stall_timeout: Seconds | None
    standby_replicas: int
    state_dir: str | Path | None
    max_ahead: Seconds | None
    revision: int
    on_edit: Literal["rebuild", "refuse"] | None
    drop: str | Sequence[str] | Mapping[str, str]
    partial: str | Sequence[str] | Mapping[str, str]
    view_memory: int | str | None
    view_freshness: Seconds | None
    keep: str | Sequence[str] | Mapping[str, str]
    replace_rows: str | Sequence[str] | Mapping[str, str]


@dataclass(frozen=True, slots=True)
class ProcessorSettings(Options):
    """The settings of a processor.

    on_error: what to do with a record that cannot be decoded or at which a step fails, and with a
        row that a database rejects: `"stop"` stops the processor before it, and a restart tries
        again; `"skip"` skips it; `"dead_letter"` sends it to the topic `dead_letter` with the
        reason in its headers (default: `<application_id>.dead`, created if it does not exist).
    commit_interval: the time between commits of results, state and positions; under load commits
        are larger and up to ten times as rare.
    idle_timeout: a partition that was read to its end and got no record for this time no longer
        holds event time back. None: after 5 s it follows the other partitions of its topic, and
        never another topic.
    close_after_idle: once the sources have got no record for this time, close the windows and fire
        the timers that are due by the clock minus this time. None: they wait for later records.
    stall_timeout: a worker that takes longer than this for one batch and its commit releases its
        partitions and stays out of the group for as long. None: it keeps them while it is alive.
    standby_replicas: the number of other workers that keep a copy of each task's state up to date,
        so that the task can move without a long restore.
    state_dir: the directory for the state of tasks, which can be rebuilt from the changelogs.
    max_ahead: how far a record's time may be ahead of the moment at which the cluster stored it. A
        record beyond this limit is processed but does not move event time, so one device with a
        fast clock does not make the records of all others late. None: event time follows every
        record, for data that lies in the future by nature, such as appointments.
    revision: a number that rises with each version of the application. Once one has started, lower
        ones are rejected. A higher one computes all state again, except that of `keep`.
    on_edit: by default, an edit has state computed again if the sources are complete and nobody
        gets a result twice, and is refused otherwise. `"rebuild"` also sends results again. With
        `"refuse"`, each edit needs a higher `revision` or an exemption.
    keep: steps of streams whose state is still right after an edit. This exemption and the next
        three hold for one edit: in the version that adds a name, or as a refusal has printed them.
    replace_rows: database sinks that may lose rows which cannot be computed again.
    drop: steps that were removed, and whose state may be deleted.
    partial: steps, or their new fields, that may lack earlier records.
    view_memory: the memory that DuckDB may use for all views of a worker, such as `"200MiB"`. The
        rest of their tables is in files. None: most of the machine's.
    view_freshness: a worker with views gathers its input for this time, and processes it together,
        which takes less CPU time. It does so at once for somebody who waits for a view.

    Durations are given as `Seconds`, and kept as a `timedelta`.
    """

    on_error: str = option(one_of("stop", "skip", "dead_letter"), "stop")
    dead_letter: str | None = option(ANY)
    commit_interval: Seconds = option(span(1), timedelta(milliseconds=100))
    idle_timeout: Seconds | None = option(span(1))
    standby_replicas: int = option(integer(0, INTEGER_MAX), 0)
    state_dir: str | Path | None = option(ANY)
    max_ahead: Seconds | None = option(span(0), timedelta(hours=1))
    revision: int = option(integer(0, INTEGER_MAX), 0)
    drop: Mapping[str, str] = option(STEPS, ())
    partial: Mapping[str, str] = option(STEPS, ())
    view_memory: int | str | None = option(ANY_SIZE)
    close_after_idle: Seconds | None = option(span(1))
    stall_timeout: Seconds | None = option(span(1_000))
    on_edit: str | None = option(ANY)
    keep: Mapping[str, str] = option(STEPS, ())
    replace_rows: Mapping[str, str] = option(STEPS, ())
    view_freshness: Seconds | None = option(span(1))

    def __post_init__(self) -> None:
        Options.__post_init__(self)
        object.__setattr__(self, "on_edit", checked_on_edit(self.on_edit))
        required = "on_error", "commit_interval", "standby_replicas"
        for name in (*required, "revision", "drop", "partial", "keep", "replace_rows"):
            if getattr(self, name) is None:
                raise invalid_option(name, None, "a value, or leave it out")
        if self.dead_letter is not None and self.on_error != "dead_letter":
            raise ConfigError(
                "dead_letter would have no effect. Set on_error='dead_letter', or leave it out.",
                key="dead_letter",
            )

    def dead_letter_topic(self, application_id: str) -> str:
        """Return the topic for records at which a step failed. It is for this package."""
        return self.dead_letter or own_topic(application_id, ".dead")

    @property
    def _max_ahead_ms(self) -> int | None:
        """`max_ahead` in milliseconds."""
        return None if self.max_ahead is None else duration_ms(self.max_ahead)

    @property
    def _close_after_idle_ms(self) -> int | None:
        """`close_after_idle` in milliseconds."""
        return None if self.close_after_idle is None else duration_ms(self.close_after_idle)

    @classmethod
    def of(cls, given: dict[str, Any]) -> ProcessorSettings:
        """Create settings from keywords. Raises `ConfigError`, also for an unknown one. It is for
        this package."""
        try:
            return parse_options(cls, None, given)
        except Misuse as error:
            raise ConfigError(str(error), **error.details) from error
