"""Helpers for the data routes: parameters, bodies, and the statuses of errors.

The rule it protects: 504 means that a write may have happened, and every other error that it has
not.
"""

from __future__ import annotations

import asyncio
from codecs import BOM_UTF8
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from starlette.responses import Response

from aegis_cluster import errors
from aegis_cluster.http.data.shapes import ITEMS_MAX, Problem
from aegis_cluster.http.guards import lift_time_limit
from aegis_cluster.http.responses import JSON_TYPE, Refusal, path_parameter, why_not_json
from aegis_cluster.ids import is_internal_topic
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.messages.records import AskMetadata

if TYPE_CHECKING:
    from starlette.requests import Request

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.descriptions import TopicInfo


UNKNOWN: Final = 504
STATUSES: Final[dict[type[Exception], int]] = {
    errors.OutcomeUnknown: UNKNOWN,
    errors.Forbidden: 403,
    errors.TopicNotFound: 404,
    errors.GroupNotFound: 404,
    errors.SubscriptionNotFound: 404,
    errors.ProducerFenced: 409,
    errors.OutOfOrderSequence: 409,
    errors.InvalidTopic: 409,
    errors.TopicExists: 409,
    errors.GroupNotEmpty: 409,
    errors.OffsetOutOfRange: 410,
    errors.StreamDeleted: 410,
    errors.WrongExpectedVersion: 412,
    errors.MessageTooLarge: 413,
    errors.Throttled: 429,
    errors.DiskFull: 507,
    errors.TopicFull: 507,
    errors.Unauthorized: 503,  # it is the gateway's key that a node does not accept
    errors.WrongCluster: 503,
    errors.Misuse: 400,
    errors.QueryFailed: 400,
}
_AS_WRITTEN: Final = msgspec.json.Decoder(float_hook=msgspec.Raw)
KEY_CHARS_MAX: Final = 255
IDEMPOTENCY_HEADERS: Final = ("Idempotency-Key", "Producer-Id", "Producer-Seq")


class WorkSlicer:
    """Lets one request at a time do a step of work, so that the event loop runs between any two
    steps, however many requests there are. Health probes are answered in between.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def wait(self) -> None:
        async with self._lock:
            await asyncio.sleep(0)


class HttpCall(NamedTuple):
    """A request that has passed access control, with the engine of its user."""

    request: Request
    engine: StreamingEngine
    turns: WorkSlicer

    @property
    def topic_name(self) -> str:
        """The topic in the path. Raises `TopicNotFound` for one of the cluster's own."""
        return _served(path_parameter(self.request, "topic"))

    @property
    def own_cluster(self) -> ClusterClient:
        """The client with the gateway's own permissions. What it reads is not for the user's
        eyes."""
        cluster: ClusterClient = self.request.app.state.entrance.gate.session.cluster
        return cluster

    async def topic(self, name: str | None = None) -> TopicInfo:
        """Describe the named topic, or the topic in the path, as it is now. Raises `TopicNotFound`,
        `Unavailable`."""
        name = self.topic_name if name is None else _served(name)
        cluster = self.engine.cluster
        deadline = self.engine.deadline(None)
        await cluster.catch_up([name], deadline)
        if name not in cluster.metadata.topics:  # clients take 404 as final, and this node may lag
            newest = await cluster.ask_controller(AskMetadata(0, []), deadline)
            await cluster.refresh([name], deadline, newest.index)
        return cluster.metadata.topic(name)

    def choice(self, name: str, *allowed: str) -> str:
        """A parameter of the query; without it, the first value. Raises `Refusal`."""
        value = self.request.query_params.get(name, allowed[0]).lower()
        if value not in allowed:
            names = ", ".join(filter(None, allowed))
            raise Refusal(400, f"`{name}` is {value[:40]!r}; allowed: {names}.")
        return value

    def number(self, name: str) -> int | None:
        text = self.request.query_params.get(name)
        return None if text is None else whole(text, name)

    def key(self, header: str) -> str:
        """A header that names a request or a producer; "" without it. Raises `Refusal`."""
        value = self.request.headers.get(header)
        if value is not None and not 1 <= len(value) <= KEY_CHARS_MAX:
            raise Refusal(400, f"`{header}` has 1 to {KEY_CHARS_MAX} characters.")
        return value or ""

    def producer(self) -> tuple[str, str, int]:
        """`Idempotency-Key`, `Producer-Id` and `Producer-Seq`. Raises `Refusal`, `Misuse`."""
        key, name, number = map(self.key, IDEMPOTENCY_HEADERS)
        if bool(name) != bool(number) or (key and name):
            raise errors.Misuse(
                "Give `Idempotency-Key`, or else both `Producer-Id` and `Producer-Seq`."
            )
        return key, name, whole(number or "0", "Producer-Seq")

    async def canonical_body(self) -> bytes:
        """Return the body in a canonical form, so that a retry matches with reordered fields too.

        Release 0.3 took the bytes as they came. Its topics, whose creation tokens lack the prefix
        `ROLE:`, keep that rule, so that a request is still known when it is repeated after an
        upgrade.
        """
        body = await self.request.body()
        is_new = True
        with suppress(errors.TopicNotFound):
            is_new = ":" in (await self.topic()).token
        if is_new:
            with suppress(ValueError, RecursionError):  # such as several values
                return msgspec.json.encode(_AS_WRITTEN.decode(body), order="sorted")
        return body

    async def parse_body(self, shape: Any, *, or_any: bool = False) -> list[Any]:
        """The items in the body of a write.

        or_any: JSON values if they lack this shape, also one after the other, as commands print
            them.

        Raises `Refusal`.
        """
        body = await self.request.body()
        lift_time_limit(self.request.scope)  # it would end the write without an outcome
        await self.turns.wait()
        try:
            items = _values(body.removeprefix(BOM_UTF8), shape, or_any)
        except (ValueError, RecursionError) as error:
            why = why_not_json(body, error)
            raise Refusal(400, f"The body is not the JSON of this route. {why}.") from None
        return items if isinstance(items, list) else [items]


def _values(body: bytes, shape: Any, or_any: bool) -> Any:
    try:
        return exact_json.decoder(shape).decode(body)
    except ValueError:
        if not or_any:
            raise
    values = exact_json.decoder().decode_lines(body)
    return values[0] if len(values) == 1 else values


def converted[T](items: list[Any], convert: Callable[[Any], T]) -> list[T]:
    """The items, converted.

    convert: raises `ValueError` with a text that continues "Item N of the body:".

    Raises `Refusal`.
    """
    if not 1 <= len(items) <= ITEMS_MAX:
        raise Refusal(400, f"The body has {len(items):,} items; allowed: 1 to {ITEMS_MAX:,}.")
    results: list[T] = []
    try:
        results.extend(map(convert, items))
    except ValueError as error:
        raise bad_item(len(results), error) from None
    return results


def bad_item(index: int, error: ValueError) -> Refusal:
    return Refusal(400, f"Item {index + 1} of the body: {error}.")


def _served(name: str) -> str:
    if is_internal_topic(name):
        raise errors.TopicNotFound(f"There is no topic {name!r} that HTTP serves.")
    return name


def whole(text: str, name: str) -> int:
    if not (text.isascii() and text.isdecimal() and len(text) <= 18):
        raise Refusal(400, f"`{name}` is {text[:40]!r}; give a whole number from 0 on.")
    return int(text)


def answer(value: Any, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    return Response(exact_json.write(value), status, headers, JSON_TYPE)


def problem_of(error: errors.AegisError | Refusal, *, is_write: bool = False) -> Problem:
    if isinstance(error, Refusal):
        return Problem(error.status, str(error))
    status = next((STATUSES[kind] for kind in type(error).__mro__ if kind in STATUSES), None)
    if status is None and isinstance(error, errors.Refused):
        status = 503 if error.retriable else 400
    elif status is None:
        status = UNKNOWN if is_write else 500
    elif status == UNKNOWN and not is_write:
        status = 503
    return Problem(status, str(error), type(error).__name__)
