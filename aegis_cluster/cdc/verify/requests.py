"""Asks a change feed's connector for checkpoints and repairs, in this process or in another one.

Requests and answers are messages of the control topic. Each is deleted at once, so only those who
are listening read it. A request is repeated until it is answered: that finds a connector that has
taken over, and the reply to a repeated request shows that it is still at work.

A checkpoint is the offsets at which the feed has all that the database has committed.
"""

from __future__ import annotations

import contextlib
import uuid
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.cdc.control_topic import POLL_S, known_topic_of, make_topic
from aegis_cluster.cdc.verify.checkpoints import VerifyCheckpoint
from aegis_cluster.cdc.verify.holds import SnapshotPosition  # noqa: TC001 - msgspec reads it
from aegis_cluster.cdc.verify.resend import CONNECTOR_BEHIND, resend
from aegis_cluster.client.message import Message, Offset
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.errors import AegisError, ConfigError, SourceError, SourceUnavailable
from aegis_cluster.host import system

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.cdc.connector import Connector
    from aegis_cluster.cdc.selection import CDCConfig
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.engine import StreamingEngine

REPEAT_S: Final = 2.0
SILENT_S: Final = 15.0
"""Without a reply for this time, no connector runs. A takeover is quicker."""
_AGAIN: Final = Backoff(0.05, 2.0)
_NO_CONNECTOR: Final = "No connector runs, so changes may be on their way; start one."


class Unanswered(Exception):
    """The connector has not done what it was asked for. The argument says why."""


class CatchUpRequest(msgspec.Struct, tag="checkpoint"):
    """Asks for the offsets at which the feed has all that the database has committed."""


class Resend(msgspec.Struct, tag="resend"):
    """Asks to read the rows with these keys again, and to send them to the feed."""

    table: tuple[str, str]
    keys: dict[str, str | None]
    rows_per_second: int
    wait_s: float


class Snapshot(msgspec.Struct, tag="snapshot"):
    """Asks for a snapshot of a table."""

    table: str


class BeginHold(msgspec.Struct, tag="hold"):
    """Pauses the feed. `AdvanceHold` moves it to a snapshot's commit, and `EndHold` resumes it."""

    name: str


class AdvanceHold(msgspec.Struct, tag="advance"):
    name: str
    cutoff: SnapshotPosition


class EndHold(msgspec.Struct, tag="release"):
    name: str


Request = CatchUpRequest | Resend | Snapshot | BeginHold | AdvanceHold | EndHold


async def carry_out(request: Request, connector: Connector) -> Any:
    """Do what a request asks of a connector that runs. Raises `SourceError`,
    `SourceUnavailable`."""
    if isinstance(request, CatchUpRequest):
        return await connector.checkpoints.reach()
    if isinstance(request, BeginHold):
        return await connector.holds.begin(request.name)
    if isinstance(request, AdvanceHold):
        return await connector.holds.advance(request.name, request.cutoff)
    if isinstance(request, EndHold):
        return await connector.holds.end(request.name)
    if isinstance(request, Snapshot):
        return await connector.source.snapshot(request.table)
    return await resend(connector, connector.source, *msgspec.structs.astuple(request))


def digest_of(tables: Mapping[str, CDCConfig]) -> int:
    """Return a number that differs if the settings of tables differ, apart from their functions."""
    described = [
        (
            name, sorted(map(str, settings.operations or ())), sorted(settings.columns or ()),
            sorted((n, m if isinstance(m, str) else "") for n, m in settings.masks.items()),
            settings.where is None, settings.snapshot, settings.include_old_values,
        )
        for name, settings in tables.items()
    ]  # fmt: skip
    return zlib.crc32(repr(described).encode())


async def _publish(engine: StreamingEngine, topic: str, key: str, payload: Any) -> None:
    plain = msgspec.json.decode(msgspec.json.encode(payload))  # a payload has no tuples
    messages = [Message(key=key, payload=plain), Message(key=key, payload=None)]
    await engine.publish_many(topic, messages)


async def _from_now(engine: StreamingEngine, topic: str) -> SubscribeConfig:
    return SubscribeConfig(start=Offset.at((await engine.offsets(topic))[0].high_watermark))


@dataclass
class ConnectorLink:
    """The asking side.

    _connector: that of this process, or None.
    _digest: see `digest_of`; None: any settings will do.
    """

    _engine: StreamingEngine
    _feed: str
    _connector: Connector | None
    _digest: int | None
    _wait_s: float
    _is_silent: bool = False
    """Whether no connector has replied to the current request so far."""

    async def checkpoint(self) -> VerifyCheckpoint:
        """Return a point at which the feed has all that is committed now. Raises `Unanswered`, and
        `ConfigError` if the connector has other settings for tables."""
        try:
            async with self._engine.cluster.delays.timeout(self._wait_s) as waiting:
                return VerifyCheckpoint(*await self.request(CatchUpRequest()))
        except TimeoutError:
            if not waiting.expired():
                raise
            raise Unanswered(_NO_CONNECTOR if self._is_silent else CONNECTOR_BEHIND) from None

    async def request(self, request: Request) -> Any:
        """Return the result of a request. Raises the errors of `checkpoint`."""
        pauses = RetryDelays(_AGAIN)
        connector = self._connector
        self._is_silent = False
        until = system.monotonic() + SILENT_S
        while connector is not None and connector.state.role in ("running", "starting"):
            if connector.state.role == "running":
                try:
                    return await carry_out(request, connector)
                except SourceUnavailable as error:
                    if system.monotonic() > until + self._wait_s:
                        raise Unanswered(str(error)) from error
                except SourceError as error:
                    raise Unanswered(str(error)) from error
            elif system.monotonic() > until + self._wait_s:
                raise Unanswered(f"The connector cannot start: {connector.state.error}")
            await pauses.wait()
        if self._engine.is_exclusive:
            raise Unanswered(_NO_CONNECTOR)
        return await self._ask_elsewhere(request)

    async def _ask_elsewhere(self, request: Request) -> Any:
        engine = self._engine
        name = f"{self._feed}/{uuid.uuid4().hex[:12]}"
        self._is_silent = True
        topic = await make_topic(engine, self._feed)
        async with engine.subscribe(topic, await _from_now(engine, topic)) as subscriber:
            # Throttling by a quota must not cause a timeout.
            moving = engine.cluster.delays.moving
            heard_at = moving(system.monotonic())
            repeat_at = 0.0
            while system.monotonic() < heard_at() + SILENT_S:
                if system.monotonic() >= repeat_at:
                    await _publish(engine, topic, f"ask/{name}", request)
                    repeat_at = system.monotonic() + REPEAT_S
                for message in await subscriber.poll(timeout=POLL_S):
                    answer = message.payload
                    if message.key != f"answer/{name}" or not isinstance(answer, dict):
                        continue
                    heard_at = moving(system.monotonic())
                    self._is_silent = False
                    if self._digest not in (None, answer.get("settings")):
                        raise ConfigError(
                            "The connector that runs has other settings for tables (columns, masks,"
                            " operations), so equal rows would differ. Verify with its settings."
                        )
                    if "error" in answer:
                        raise Unanswered(answer["error"])
                    if "result" in answer:
                        return answer["result"]
        raise Unanswered(_NO_CONNECTOR)


class Responder:
    """The connector's side, which answers other processes while it runs."""

    def __init__(
        self, engine: StreamingEngine, source: Source, connector: Connector, digest: int
    ) -> None:
        self._engine = engine
        self._source = source
        self._connector = connector
        self._digest = digest
        self._topic = ""
        self._tasks = Tasks()
        self._working: dict[str, tuple[asyncio.Task[dict[str, Any]], float]] = {}
        """By a request's name, its task and the time when it was last repeated. A task stays after
        its end, since a repetition may cross its answer."""

    async def run(self) -> None:
        """Answer until cancelled, and retry after failures."""
        pauses = RetryDelays(_AGAIN)
        try:
            while True:
                try:
                    await self._listen()
                except AegisError as error:
                    await pauses.wait(error)
        finally:
            await self._tasks.close()

    async def _listen(self) -> None:
        """Answer requests, until the feed has another topic."""
        engine = self._engine
        feed = self._source.name
        topic = self._topic = await make_topic(engine, feed)
        async with engine.subscribe(topic, await _from_now(engine, topic)) as subscriber:
            while known_topic_of(engine, feed) == topic:  # `ConnectorControl` keeps that up to date
                for message in await subscriber.poll(timeout=REPEAT_S):
                    kind, _, name = str(message.key).partition("/")
                    is_ours = (kind, name.rpartition("/")[0]) == ("ask", feed)
                    if is_ours and message.payload and self._connector.state.role == "running":
                        await self._take(name, message.payload)
                for name, (task, asked_at) in list(self._working.items()):
                    if system.monotonic() > asked_at + 2 * SILENT_S:  # nobody waits for it
                        task.cancel()
                        del self._working[name]

    async def _take(self, name: str, payload: Any) -> None:
        task, _ = self._working.get(name, (None, 0.0))
        task = task or self._tasks.start(self._work(name, payload))
        self._working[name] = task, system.monotonic()
        await self._answer(name, task.result() if task.done() else {})

    async def _work(self, name: str, payload: Any) -> dict[str, Any]:
        try:
            request = msgspec.convert(payload, Request)
            answer = {"result": await carry_out(request, self._connector)}
        except Exception as error:  # noqa: BLE001 - the asker gets it, and the capture goes on
            answer = {"error": str(error)}
            if isinstance(error, SourceUnavailable) and not self._connector.checkpoints.is_sending:
                self._working.pop(name, None)  # its repetition begins anew, perhaps elsewhere
                return {}
        with contextlib.suppress(AegisError):  # a repetition gets the answer
            await self._answer(name, answer)
        return answer

    async def _answer(self, name: str, content: dict[str, Any]) -> None:
        await _publish(
            self._engine, self._topic, f"answer/{name}", {"settings": self._digest, **content}
        )
