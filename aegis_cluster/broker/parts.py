"""The registry of the request handlers and periodic jobs of a shard's parts. A part is a component,
such as retention or the handler of fetches. Each part registers itself when it is made."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from aegis_cluster.errors import invariant
from aegis_cluster.limits import IDLE_TICK_MS
from aegis_cluster.wire.protocol import Api, convert

if TYPE_CHECKING:
    from aegis_cluster.broker.network.clients import Client
    from aegis_cluster.broker.network.exchange import Exchange, Handler
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.base import Request

    Methods = Mapping[Any, Callable[..., None]]
    """By type of request, a method that gets the exchange (the handle for the reply) and the
    decoded request. For peers also by `Api`, one that gets only the exchange."""


class Authorizes(Protocol):
    """Identifies callers and checks their ACLs; see `broker.acl.authorization`."""

    def identify(self, client: Client) -> None: ...

    def admit(self, exchange: Exchange, request: Request[Any]) -> bool: ...

    def check_read(self, client: Client, log_id: LogId) -> None: ...


@dataclass(slots=True)
class _PeriodicJob:
    every_ms: int
    run: Callable[[], None]
    due_ms: int


class HandlerRegistry:
    """Everything that the parts of one shard have registered, in that order."""

    def __init__(self, now_ms: int) -> None:
        self._started_ms = now_ms
        self._jobs: list[_PeriodicJob] = []
        self._followers: list[Callable[[], None]] = []
        self._followed_ms = 0
        self._reports: list[Callable[[], list[dict[str, Any]]]] = []
        self.handlers: dict[Api, Handler] = {}
        self.peer_handlers: dict[Api, Handler] = {}
        self.authorization: Authorizes | None = None
        self.kinds: dict[Api, type[Request[Any]]] = {}
        """The type of each request that clients can send."""
        self._before_stop: list[Callable[[], bool]] = []
        self._overdue: list[Callable[[], bool]] = []
        self.sizes: dict[str, Callable[[], int]] = {}
        """By the name of a table or cache, a function that counts its entries."""
        self.on_metadata: list[Callable[[], None]] = []
        self.on_client_gone: list[Callable[..., None]] = []

    def register(
        self,
        *,
        handlers: Methods | None = None,
        peer_handlers: Methods | None = None,
        tick: Callable[[], None] | None = None,
        follow: Callable[[], None] | None = None,
        jobs: Sequence[tuple[int, Callable[[], None]]] = (),
        report: Callable[[], list[dict[str, Any]]] | None = None,
        on_metadata: Callable[[], None] | None = None,
        on_client_gone: Callable[..., None] | None = None,
        before_stop: Callable[[], bool] | None = None,
        overdue: Callable[[], bool] | None = None,
        sizes: Mapping[str, Callable[[], int]] | None = None,
    ) -> None:
        """Register the work of a part.

        tick: runs at every tick.
        follow: looks for the effects of commits. It runs at every tick while there are some, and
            otherwise as seldom as the ticks of an idle shard.
        jobs: each with its interval in ms.
        report: returns problems for a status answer.
        on_client_gone: called when a client's connection has closed.
        before_stop: does a step of what shortens the next start, and returns whether more follows.
        overdue: the same for maintenance that the jobs would have done in a longer run.
        sizes: see `HandlerRegistry.sizes`.
        """
        for kind, method in (handlers or {}).items():
            invariant(kind.api not in self.handlers, "one part handles a request", api=kind.api)
            self.kinds[kind.api] = kind
            self.handlers[kind.api] = partial(self._admit, kind, method)
        _add(self.peer_handlers, peer_handlers or {})
        if tick is not None:
            self._jobs.append(_PeriodicJob(0, tick, self._started_ms))
        if follow is not None:
            self._followers.append(follow)
        self._jobs += [
            _PeriodicJob(every_ms, job, self._started_ms + every_ms) for every_ms, job in jobs
        ]
        if report is not None:
            self._reports.insert(0, report)
        if on_metadata is not None:
            self.on_metadata.append(on_metadata)
        if on_client_gone is not None:
            self.on_client_gone.append(on_client_gone)
        if before_stop is not None:
            self._before_stop.append(before_stop)
        self.sizes.update(sizes or {})
        if overdue is not None:
            self._overdue.append(overdue)

    def _admit(self, kind: Any, method: Callable[..., None], exchange: Exchange) -> None:
        request = convert(kind, exchange.request.fields)
        if self.authorization is None or self.authorization.admit(exchange, request):
            method(exchange, request)

    def tick(self, now_ms: int, active_ms: int) -> None:
        """Run the jobs that are due.

        active_ms: the time of the shard's last commit or read.
        """
        for job in self._jobs:
            if now_ms >= job.due_ms:
                job.due_ms = now_ms + job.every_ms
                job.run()
        if active_ms >= self._followed_ms or now_ms >= self._followed_ms + IDLE_TICK_MS:
            self._followed_ms = now_ms
            for follow in self._followers:
                follow()

    def prepare_stop(self, *, maintains: bool) -> bool:
        """Do the next step before an orderly stop. Returns whether more follows.

        maintains: also do overdue maintenance.
        """
        steps = [*self._overdue, *self._before_stop] if maintains else self._before_stop
        results = [step() for step in steps]
        return any(results)

    def report(self) -> list[dict[str, Any]]:
        """Return the shard's problems, those of the last part first. `about` names what has the
        problem, unless that is a replica of this shard."""
        return [problem for report in self._reports for problem in report()]


def _add(handlers: dict[Api, Handler], methods: Methods) -> None:
    for kind, method in methods.items():
        api = kind if isinstance(kind, Api) else kind.api
        invariant(api not in handlers, "one part handles a request", api=api)
        handlers[api] = method if kind is api else partial(_decode, kind, method)


def _decode(kind: type[Request[Any]], method: Callable[..., None], exchange: Exchange) -> None:
    method(exchange, convert(kind, exchange.request.fields))
