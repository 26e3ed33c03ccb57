"""A periodic job, and the loop with which each process publishes its ticks."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, Self, Unpack, runtime_checkable
from weakref import WeakValueDictionary

from cronsim import CronSimError
from msgspec.structs import replace

from aegis_cluster.background.block import Background
from aegis_cluster.background.scheduling.planning import SchedulePlanner
from aegis_cluster.background.scheduling.store import ScheduleStore
from aegis_cluster.background.scheduling.ticks import (
    CRON_ALIASES,
    PROBE_MS,
    MissedTickPolicy,
    ScheduleState,
    Timing,
    advance,
)
from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.concurrency.failure import FirstError
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.basics.options import (
    Options,
    duration,
    invalid_option,
    one_of,
    option,
    parse_options,
    plain_value,
    text,
)
from aegis_cluster.basics.topic_roles import SCHEDULES_PREFIX
from aegis_cluster.client.connection.acl_advice import with_acl_hint
from aegis_cluster.client.connection.dry_run import end_dry_run_at
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.fixed_messages import frozen_payload
from aegis_cluster.client.health import Health
from aegis_cluster.client.message import Message, from_ms, now_ms, to_row
from aegis_cluster.client.publish.delayed import DeliveryTime
from aegis_cluster.client.service import BackgroundPart, Service
from aegis_cluster.client.session import BackgroundActivity
from aegis_cluster.client.tasks.enqueueing import TaskNaming, send_named
from aegis_cluster.client.tasks.options import TaskConfig, TaskOptions
from aegis_cluster.errors import AegisError, ConfigError, Misuse, WrongExpectedVersion
from aegis_cluster.event.outgoing import Outgoing
from aegis_cluster.limits import TOPIC_NAME_CHARS_MAX
from aegis_cluster.wire.messages.reports import ConsumerIdentity, Report
from aegis_cluster.wire.task_header import FUNCTION_HEADER, function_in

if TYPE_CHECKING:
    from datetime import tzinfo

    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.plans import Planner
    from aegis_cluster.client.session import Session
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.wire.types import Key

NAME_HEADER: Final = "aegis-schedule"
LONGEST_MS: Final = 366 * 86_400_000
SKEW_MS: Final = 5_000
"""How far the clock of a process may be ahead of the cluster's."""
NAP_S: Final = 5.0
"""The time of day is read this often while waiting: it may be set, or the machine suspended."""
NAPS: Final = 12
STANDBY: Final = Backoff(0.5, 0.5, jitter=0.7)
"""The head start of the process that has published the last tick, so that few attempts collide."""
RETRY: Final = Backoff(0.2, 5.0)
_DECLARED: Final[WeakValueDictionary[tuple[str, str], Schedule]] = WeakValueDictionary()
"""The schedules of this program, by topic and name. None of them is the old name of another."""

log = logging.getLogger(__name__)


@runtime_checkable
class TypedTask(Protocol):
    """A function of a `TaskQueue`."""

    @property
    def name(self) -> str: ...
    @property
    def topic(self) -> str: ...
    def _message_for(self, arguments: dict[str, Any]) -> tuple[Any, dict[str, Any]]: ...


@dataclass(frozen=True, slots=True)
class _ScheduleOptions(Options):
    topic: str = option(text(TOPIC_NAME_CHARS_MAX - len(SCHEDULES_PREFIX)))
    name: str = option(text(200))
    cron: str | None = option(text(1_000))
    every: Seconds | None = option(duration(100, LONGEST_MS))
    missed: str = option(one_of("latest", "all", "skip"))
    grace: Seconds = option(duration(1_000, LONGEST_MS))
    overlap: str = option(one_of("allow", "skip"))


class Schedule(BackgroundPart):
    """A periodic task: `Schedule("reports", "nightly", {"full": True}, cron="30 2 * * *")`.

    It publishes `payload` to `topic` exactly once for each tick, however many processes run it.
    The message has the time of the tick as its timestamp, and `name` in the header
    `aegis-schedule`. List it with the workers of `aegis worker`, or use a `Scheduler`.

    cron: five fields, or six that begin with seconds.
    timezone: that of `cron`, such as `"Europe/Berlin"`.
    every: an interval instead of `cron`, counted from 1970 in UTC.
    missed: which of the ticks to publish that are more than `grace` late. `"latest"`: the last one,
        unless a newer one is due. `"all"`. `"skip"`: none.
    function: the task of a `TaskQueue` that each tick calls, or its name. `payload` then has its
        arguments by name.
    key, headers: as in `engine.publish`.
    overlap: `"skip"` leaves out a tick while the task of an earlier one is unfinished.
    options: those of `engine.enqueue` from `priority` on; `expires` counts from the tick. With any
        of them, a `function` or `overlap="skip"`, each tick is a task with the ID
        `TOPIC:NAME@TIME`, in milliseconds since 1970.

    Raises `ConfigError`, `Misuse`, `UnsupportedPayload`.
    """

    def __init__(
        self,
        topic: str,
        name: str,
        payload: Any = None,
        *,
        cron: str | None = None,
        timezone: str | tzinfo = "UTC",
        every: Seconds | None = None,
        missed: Literal["latest", "all", "skip"] = "latest",
        grace: Seconds = "30s",
        function: TypedTask | str | None = None,
        key: Key = None,
        headers: Mapping[str, str | bytes] | None = None,
        overlap: Literal["allow", "skip"] = "allow",
        **options: Unpack[TaskOptions],
    ) -> None:
        self.topic = arguments.name(topic)
        self.name = arguments.name(name, "name")
        checked = _ScheduleOptions(topic, name, cron, every, str(missed), grace or 0, str(overlap))
        self._skips = overlap == "skip"
        of_task: dict[str, Any] = dict(options)
        if function is not None:
            payload, of_call = _call_of(function, self.topic, payload)
            headers = {**(headers or {}), **of_call.pop("headers")}
            of_function_key = of_call.pop("key", None)
            key = of_function_key if key is None else key
            of_task = of_call | of_task
        is_task = bool(of_task) or self._skips or function is not None
        self._task = parse_options(TaskConfig, None, of_task) if is_task else None
        self.timing = Timing(cron, str(timezone), plain_value(checked, "every", 0))
        _check_timing(self.timing)
        self._policy = MissedTickPolicy(missed, plain_value(checked, "grace"))
        if isinstance(payload, Message) or callable(payload):
            raise Misuse(
                f"payload is {payload!r:.60}; give the value for the handler of a Worker."
                " For a task of a TaskQueue, give function=."
            )
        _, _, value, _ = to_row(payload, 0, key, headers)
        self._payload = frozen_payload(payload)
        self._key = key
        self._headers = {**(headers or {}), NAME_HEADER: name}
        _DECLARED[self.topic, self.name] = self
        self.message = {
            "function": function_in(self._headers),
            "payload": _digest(value),
            "key": _digest(key),
            "headers": _digest(sorted(self._headers.items())),
            "overlap": str(overlap),
            "is_task": is_task,
            **{option: str(given) for option, given in of_task.items() if given is not None},
        }
        """Describes what each tick publishes. It is for this package."""

    def __repr__(self) -> str:
        return f"<{_name_of(self)}>"

    async def run(self, engine: StreamingEngine) -> None:
        """Publish the ticks until cancelled, and wait out failures of the cluster. Raises lasting
        errors, such as `TopicNotFound` and `Forbidden`."""
        end_dry_run_at(self)
        ticker = Ticker(self, arguments.engine(engine, "Scheduler"))
        async with with_acl_hint(engine.cluster, "scheduler", topic=[self.topic]):
            await ticker.run()

    def _as_service(self) -> Service:
        """Return the object by which a `Background` runs this schedule."""
        return _ScheduleService(self)

    def _planners(self) -> list[Planner]:
        """Return the object by which `aegis plan` checks this schedule."""
        described = self.timing, self._policy, self.message
        return [SchedulePlanner(self.topic, self.name, *described, self.refusal_as_new)]

    async def refusal_as_new(self, store: ScheduleStore) -> str:
        """Return why this schedule must not be created; "" if it may. It is for this package."""
        if self.message["function"] is None and not self._payload:
            return ""  # only their names tell such ticks apart
        others = [name for name in await store.names() if (self.topic, name) not in _DECLARED]
        for name, stored in zip(others, await map_concurrently(store.read, others), strict=True):
            headers = _digest(sorted((self._headers | {NAME_HEADER: name}).items()))
            same = self.timing, self.message | {"headers": headers}
            if stored.state and (stored.state.timing, stored.state.message) == same:
                return (
                    f"The schedule {name} of {self.topic} publishes the same message at the same"
                    f" times, so {self.name} would repeat its ticks. Keep the name {name!r}, or"
                    f" stop its workers and run `aegis schedule remove {self.topic} {name}`. If you"
                    " need both schedules, declare them in one program."
                )
        return ""

    @classmethod
    def _check_together(cls, parts: Sequence[Self]) -> None:
        """Raise `Misuse` for two schedules that would take each other's ticks."""
        for (topic, name), count in Counter((part.topic, part.name) for part in parts).items():
            if count > 1:
                raise Misuse(
                    f"{count} schedules of {topic} are named {name!r}; give each its own name."
                )

    async def enqueue(self, session: Session, tick_ms: int) -> str | None:
        """Enqueue the task of a tick, unless it exists. Returns the ID of the unfinished task for
        which it is left out, if any. It is for this package."""
        name = f"{self.name}@{tick_ms}"
        unique = f"schedule {self.name}" if self._skips else None
        row = to_row(self._payload, tick_ms, self._key, self._headers)
        header = (self._task or TaskConfig()).header(tick_ms)
        naming = TaskNaming(DeliveryTime(0), name, unique, True)
        task = await send_named(session, self.topic, row, header, naming, session.deadline(None))
        return None if task.id.endswith(f":{name}") else task.id

    @property
    def has_tasks(self) -> bool:
        """Whether its ticks are tasks."""
        return self._task is not None

    def _message(self, tick_ms: int) -> Outgoing:
        message = Message(payload=self._payload, timestamp=from_ms(tick_ms))
        return Outgoing(self.topic, message, key=self._key, headers=self._headers)


def _call_of(function: object, topic: str, payload: Any) -> tuple[Any, dict[str, Any]]:
    """Return the payload of a call, and the options of `engine.enqueue` for it."""
    given = {} if payload is None else payload
    if not isinstance(given, Mapping):
        raise Misuse(f"payload is {payload!r:.60}; give a dict with the function's arguments.")
    if not isinstance(function, TypedTask):
        name = str(arguments.instance(function, str, "function", "give a task, or its name"))
        return dict(given), {"headers": {FUNCTION_HEADER: arguments.name(name, "function")}}
    if function.topic != topic:
        raise Misuse(f"{function.name} is a task of {function.topic}; give that topic.")
    try:
        return function._message_for(dict(given))  # noqa: SLF001
    except TypeError as error:
        raise Misuse(f"The payload does not fit {function.name}: {error}.") from None


def _digest(value: object) -> str:
    """A payload may be private, and its schedule's state is visible to more users."""
    return hashlib.blake2b(repr(value).encode(), digest_size=4).hexdigest()


def _check_timing(timing: Timing) -> None:
    if bool(timing.cron) == bool(timing.every_ms):
        raise ConfigError('A schedule needs either cron="30 2 * * *" or every="5m".', key="cron")
    if timing.every_ms and timing.timezone != "UTC":
        raise ConfigError("An interval has no time zone; use cron= instead.", key="timezone")
    try:
        timing.local(now_ms())
    except (KeyError, ValueError, OSError) as error:
        known = 'a name such as "Europe/Berlin"; if this system has none, `pip install tzdata`'
        raise invalid_option("timezone", timing.timezone, known) from error
    try:
        next(timing.after(now_ms()))
    except (CronSimError, StopIteration, TypeError, AssertionError) as error:
        why = str(error).lower() if isinstance(error, CronSimError) else "it matches no time"
        raise ConfigError(
            f"cron = {timing.cron!r:.100}: {why}. Give minute, hour, day, month and weekday, such"
            f' as "30 2 * * MON-FRI", or one of {", ".join(CRON_ALIASES)}.',
            key="cron",
        ) from error


def _name_of(schedule: Schedule) -> str:
    return f"Schedule {schedule.name} of {schedule.topic}"


class _ScheduleService(Service):
    def __init__(self, schedule: Schedule) -> None:
        super().__init__(_name_of(schedule))
        self._schedule = schedule

    async def start(self, engine: StreamingEngine) -> None:
        advice = with_acl_hint(engine.cluster, "scheduler", topic=[self._schedule.topic])
        await self.block.enter_async_context(advice)
        self._ticker = Ticker(self._schedule, engine)
        await self._ticker.publish_due()

    async def wait(self) -> None:
        await self._ticker.run()


class Ticker(BackgroundActivity):
    """Runs one schedule in one process."""

    def __init__(self, schedule: Schedule, engine: StreamingEngine) -> None:
        self._schedule = schedule
        self._store = ScheduleStore(engine, schedule.topic)
        self._subject = ConsumerIdentity("schedule", schedule.topic, schedule.name)
        self._started_ms = 0
        self._written: ScheduleState | None = None
        self._is_warned = False
        self._is_superseded = False
        self._session = engine.session
        self.next_ms = 0
        """The next tick, as it was last read or written."""

    @property
    def label(self) -> str:
        return _name_of(self._schedule)

    def _due_in_ms(self) -> float:
        return self.next_ms - self.now_ms()

    def ticks_within(self, ms: int) -> Iterator[int]:
        """Return the ticks from now until so much later."""
        return self._schedule.timing.between(self.now_ms(), self.now_ms() + ms)

    def now_ms(self) -> int:
        return self._session.virtual_time_ms(now_ms())

    async def _is_idle(self, ends: Mapping[TopicPartition, int]) -> bool:
        if is_due := self.next_ms <= self.now_ms():  # `run` sleeps through skipped time
            await self.publish_due()
        return not is_due

    async def run(self) -> None:
        reporting_failures = FirstError(self.label, log).reporting()
        reported = self._session.reporter.running(self._subject, self._current_status)
        with self._session.work.having(self), reporting_failures, reported:
            await self._run()

    def _current_status(self) -> Report:
        return Report(writes=(self._schedule.topic,), due_ms=self.next_ms or None)

    async def _run(self) -> None:
        pauses = RetryDelays(RETRY)
        while True:
            try:
                await _sleep_until(await self.publish_due(), self.now_ms)
                pauses.reset()
            except AegisError as error:
                if not is_transient(error):
                    raise
                self._warn(f"tries again. {error}")
                self._session.reporter.error(self._subject, error)
                await pauses.wait(error)

    async def publish_due(self) -> int:
        """Publish what is due, and return when to look again, by the clock of this process."""
        schedule = self._schedule
        await self._store.create()
        stored = await self._store.read(schedule.name)
        if stored.state is None and (refusal := await schedule.refusal_as_new(self._store)):
            raise ConfigError(refusal, key="name")
        local_ms = now_ms()
        # One clock that is far ahead would publish future ticks, and so silence the schedule.
        time_ms = min(local_ms, (stored.leader_ms or local_ms) + SKEW_MS)
        local_ms, time_ms = map(self._session.virtual_time_ms, (local_ms, time_ms))
        started_ms = self._started_ms = self._started_ms or time_ms
        timing = schedule.timing
        ticks, state = advance(
            stored.state,
            timing,
            schedule._policy,  # noqa: SLF001
            started_ms=started_ms,
            now_ms=time_ms,
        )
        self._check_clock(local_ms, time_ms, state)
        earlier = None if stored.state is None else stored.state.message
        had_tasks = bool(earlier and earlier["is_task"])
        if stored.state and earlier and ticks and schedule.has_tasks and not had_tasks:
            # A version without tasks must learn of them first, or it would publish the tick, too.
            with suppress(WrongExpectedVersion):
                announced = replace(stored.state, message=schedule.message)
                await self._store.write(schedule.name, stored, announced, [])
            return await self.publish_due()
        as_tasks = schedule.has_tasks or had_tasks
        state = replace(state, message=self._message_to_store(earlier, state, ticks))
        if state != stored.state:
            messages = [] if as_tasks else list(map(schedule._message, ticks))  # noqa: SLF001
            held = await self._enqueue(ticks) if as_tasks else {}
            planned = state
            ticks = [tick for tick in ticks if tick not in held]
            if held:
                last_ms = max(ticks, default=stored.state and stored.state.last_ms)
                state = replace(state, last_ms=last_ms, skipped_ms=max(held))
            try:
                await self._store.write(schedule.name, stored, state, messages)
            except WrongExpectedVersion:
                return self.now_ms() + _standby_ms()
            self._written = state
            self._report(stored.state, planned, ticks)
            if held:
                why = f"because its task {held[max(held)]} is unfinished"
                self._warn(f"skips the tick of {from_ms(max(held))}, {why}.")
        if state.timing != timing:
            return self._yield_to_newer_version(local_ms)
        self._is_superseded = False
        self.next_ms = state.next_ms
        return local_ms + state.next_ms - time_ms + (0 if state == self._written else _standby_ms())

    def _message_to_store(
        self, earlier: dict[str, Any] | None, state: ScheduleState, ticks: list[int]
    ) -> dict[str, Any] | None:
        """Two versions may run, so each stores its own only at its start and with its ticks."""
        schedule = self._schedule
        # The other version may be enqueueing the next tick, which only a task's ID keeps single.
        ends_tasks = bool(earlier and earlier["is_task"]) and not schedule.has_tasks
        is_start = not self.next_ms and state.timing == schedule.timing and not ends_tasks
        return schedule.message if ticks or is_start else earlier

    def _yield_to_newer_version(self, local_ms: int) -> int:
        """Return when to see whether that version still runs."""
        if not self._is_superseded:
            self._is_superseded = True
            self._warn("has a newer version with another timing, and is silent while that runs.")
        self.next_ms = local_ms + PROBE_MS // 3
        return self.next_ms

    async def _enqueue(self, ticks: list[int]) -> dict[int, str]:
        """Enqueue tasks, which their IDs keep from being doubled. Returns the ticks that are left
        out, each with the unfinished task."""
        earlier = [(tick, await self._schedule.enqueue(self._session, tick)) for tick in ticks]
        return {tick: task for tick, task in earlier if task is not None}

    def _report(self, before: ScheduleState | None, state: ScheduleState, ticks: list[int]) -> None:
        if before and state.skipped_ms and state.skipped_ms != before.skipped_ms:
            span = f"from {from_ms(before.next_ms)} to {from_ms(state.skipped_ms)}"
            self._warn(f'skips the ticks {span}, which were missed; missed="all" would keep them.')
        for tick in ticks:
            log.debug("%s has published the tick of %s.", self._schedule, from_ms(tick))

    def _check_clock(self, local_ms: int, time_ms: int, state: ScheduleState) -> None:
        is_ahead = local_ms > time_ms + 60_000
        is_behind = local_ms < state.through_ms - 60_000
        if is_ahead and not self._is_warned:
            self._warn(
                f"follows the cluster's clock, {from_ms(time_ms)}, which is behind. Use NTP."
            )
        elif is_behind and not self._is_warned:
            self._warn(
                f"has already run until {from_ms(state.through_ms)}, and waits for that time. If a"
                " clock was wrong then, stop it: `aegis schedule remove` lets it begin again."
            )
        self._is_warned = is_ahead or is_behind

    def _warn(self, what: str) -> None:
        log.warning("The schedule %s of %s %s", self._schedule.name, self._schedule.topic, what)


def _standby_ms() -> int:
    return round(1000 * STANDBY.pause_s(0))


async def _sleep_until(time_ms: int, clock: Callable[[], int]) -> None:
    """Sleep until a time of day, but no longer than a minute."""
    for _ in range(NAPS):
        if (left_ms := time_ms - clock()) > 0:
            await asyncio.sleep(min(left_ms / 1000, NAP_S))


class Scheduler(Background):
    """A `Background` of schedules: `async with Scheduler(engine, nightly):`.

    Entering raises the errors of `Schedule.run`. A later one is logged immediately, ends only that
    schedule, and is raised at the end of the block.
    """

    def __init__(self, engine: StreamingEngine, *schedules: Schedule) -> None:
        arguments.engine(engine, "Scheduler")
        for schedule in schedules:
            hint = "give each Schedule(…) as an argument of its own"
            arguments.instance(schedule, Schedule, "schedule", hint)
        super().__init__(engine, *schedules)

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether all of its schedules run."""
        supervisors = self._group.supervisors
        if not (self._group.is_open and supervisors):
            return Health.of("No schedule runs.")
        return Health.of(*(supervisor.failure.reason for supervisor in supervisors))
