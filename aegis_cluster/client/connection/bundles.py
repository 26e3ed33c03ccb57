"""Sends changes of topics that begin at the same moment to the controller in one request.

The idea: a broker reads requests only briefly in each iteration of its loop, and iterations are
long while it opens new replicas. So the last of a thousand single requests would wait for most of
the work that the first ones have caused.

The rule it protects: each change gets the reply or the error that it would get alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import msgspec

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.errors import (
    AegisError,
    OutcomeUnknown,
    PeerViolation,
    Unavailable,
)
from aegis_cluster.limits import KIB, TOPIC_CHANGES_MAX
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import TOPIC_CHANGES, ChangeTopics, TopicChanged

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.base import Message, Request

    Ask = Callable[[str, Request[Any], float], Awaitable[Any]]

R = TypeVar("R", bound="Message")

BUNDLE_BYTES: Final = 128 * KIB


class _PendingChange(NamedTuple):
    request: Request[Any]
    deadline: float
    outcome: asyncio.Future[Any]
    """The reply, or the error."""


class TopicChangeBatcher:
    """Bundles changes of topics.

    ask: sends one request to an endpoint, as `ClusterClient.ask` does.
    """

    def __init__(self, ask: Ask) -> None:
        self._ask = ask
        self._gathering: dict[str, list[_PendingChange]] = {}

    async def ask(self, endpoint: str, request: Request[R], deadline: float) -> R:
        """Send a request, together with others if it can be. The first caller sends for all."""
        if request.api not in TOPIC_CHANGES:
            alone: R = await self._ask(endpoint, request, deadline)
            return alone
        pending = _PendingChange(request, deadline, asyncio.get_running_loop().create_future())
        changes = self._gathering.setdefault(endpoint, [])
        changes.append(pending)
        if len(changes) == 1:
            await self._send_gathered(endpoint)
        outcome: R | AegisError = await pending.outcome
        if isinstance(outcome, AegisError):
            raise outcome
        return outcome

    async def _send_gathered(self, endpoint: str) -> None:
        changes = self._gathering[endpoint]
        kind: type[AegisError] = Unavailable
        try:
            await asyncio.sleep(0)
            del self._gathering[endpoint]
            kind = OutcomeUnknown
            await map_concurrently(lambda bundle: self._send(endpoint, bundle), _bundled(changes))
        finally:  # if this caller is cancelled, the others try again
            if kind is Unavailable:
                del self._gathering[endpoint]
            for change in changes:
                if not change.outcome.done():
                    _settle(change, kind("The call that was to send the request has ended."))

    async def _send(self, endpoint: str, bundle: list[_PendingChange]) -> None:
        deadline = min(change.deadline for change in bundle)
        try:
            if len(bundle) == 1:
                _settle(bundle[0], await self._ask(endpoint, bundle[0].request, deadline))
                return
            rows = [(int(change.request.api), list(change.request)) for change in bundle]
            results = (await self._ask(endpoint, ChangeTopics(rows), deadline)).results
        except AegisError as error:
            for change in bundle:
                _settle(change, error)
            return
        for change, fields in zip(bundle, results, strict=False):
            try:
                _settle(change, change.request.reply()(read_result(TopicChanged, fields).index))
            except PeerViolation as error:
                _settle(change, OutcomeUnknown(f"The answer of {endpoint} is malformed: {error}"))
            except AegisError as error:
                _settle(change, error)


def _bundled(changes: list[_PendingChange]) -> Iterator[list[_PendingChange]]:
    bundle: list[_PendingChange] = []
    size = 0
    for change in changes:
        if bundle and (len(bundle) == TOPIC_CHANGES_MAX or size >= BUNDLE_BYTES):
            yield bundle
            bundle = []
            size = 0
        if not change.outcome.cancelled():
            bundle.append(change)
            if len(changes) > 1:
                size += len(msgspec.msgpack.encode(list(change.request)))
    if bundle:
        yield bundle


def _settle(change: _PendingChange, outcome: object) -> None:
    if not change.outcome.done():
        change.outcome.set_result(outcome)
