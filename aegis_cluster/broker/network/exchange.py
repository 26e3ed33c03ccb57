"""A request together with the way to answer it, which every handler of a shard gets.

A handler calls `reply` or `refuse` exactly once, at once or later, or it raises its refusal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from aegis_cluster.limits import REQUEST_WAIT_MS_MAX
from aegis_cluster.wire.codes import error_to_reply
from aegis_cluster.wire.protocol import Reply, encode_reply

if TYPE_CHECKING:
    from aegis_cluster.broker.network.clients import Client
    from aegis_cluster.broker.network.transport import Transport
    from aegis_cluster.errors import AegisError
    from aegis_cluster.wire.messages.base import Message
    from aegis_cluster.wire.protocol import Request as RawRequest
    from aegis_cluster.wire.protocol import WireBuffer

    Handler = Callable[["Exchange"], None]


class Exchange:
    """One request and its answer.

    client: the connection that the request came over.
    """

    __slots__ = ("_on_answer", "_transport", "client", "edit", "is_ended", "request", "send_later")

    def __init__(self, request: RawRequest, client: Client, transport: Transport) -> None:
        self.request = request
        self.client = client
        self._on_answer: tuple[Callable[[], object], ...] = ()
        self.send_later: Callable[[Exchange, list[WireBuffer]], None] | None = None
        """Sends a reply in the place of this object, when a quota allows it."""
        self.edit: Callable[[list[Any]], Iterable[Any]] | None = None
        """Gets the fields of a reply, and returns those to send."""
        self.is_ended = False
        self._transport = transport

    @property
    def fields(self) -> list[Any]:
        return self.request.fields

    @property
    def parts(self) -> list[WireBuffer]:
        return self.request.parts

    @property
    def wait_ms(self) -> int:
        """The longest time that the answer may take."""
        return min(self.request.ms_left, REQUEST_WAIT_MS_MAX)

    @property
    def refusal_timeout_ms(self) -> int:
        """The time after which to refuse, so that the client still waits and gets the reason."""
        return self.wait_ms * 3 // 4

    def reply(self, message: Message, parts: Sequence[WireBuffer] = ()) -> None:
        self.reply_raw(message, parts)

    def reply_raw(self, fields: Iterable[Any], parts: Sequence[WireBuffer] = ()) -> None:
        """Reply with fields that no type checks.

        For replies that are only passed on, for the greeting, and for produce and fetch, which are
        too frequent to build a `Message` for each.
        """
        if self.edit is not None:
            fields = self.edit(list(fields))
        request = self.request
        self._send(encode_reply(request.api, fields, parts, correlation=request.correlation))

    def refuse(self, error: AegisError) -> None:
        code, fields = error_to_reply(error)
        request = self.request
        self.send_later = None
        self._send(encode_reply(request.api, fields, correlation=request.correlation, code=code))

    def end(self, error: AegisError) -> None:
        """Refuse a request that its handler still keeps, and drop the handler's answer."""
        self.refuse(error)
        self.is_ended = True
        self.edit = None

    def on_answer(self, callback: Callable[[], object]) -> None:
        """Call this once, before the answer is sent."""
        self._on_answer += (callback,)

    def _send(self, message: list[WireBuffer]) -> None:
        if self.is_ended:
            return
        callbacks = self._on_answer
        self._on_answer = ()
        for callback in callbacks:
            callback()
        if self.send_later is not None:
            self.send_later(self, message)
        else:
            self._transport.reply(self.client.listener, self.client.origin, message)


class OwnExchange(Exchange):
    """A call of a shard to itself. The same handlers answer it, but nothing is sent."""

    __slots__ = ("_done",)

    def __init__(
        self,
        request: RawRequest,
        client: Client,
        transport: Transport,
        done: Callable[[Reply | AegisError], None],
    ) -> None:
        super().__init__(request, client, transport)
        self._done = done

    def reply_raw(self, fields: Iterable[Any], parts: Sequence[WireBuffer] = ()) -> None:
        if self.edit is not None:
            fields = self.edit(list(fields))
        self._done(Reply(self.request.api, 0, 0, 0, list(fields), list(parts)))

    def refuse(self, error: AegisError) -> None:
        self._done(error)


class ResultCollector:
    """Collects the results of a request with several items. `done` gets them all, in order."""

    def __init__(self, count: int, done: Callable[[list[Any]], None]) -> None:
        self._results: list[Any] = [[]] * count
        self._open = count
        self._done: Callable[[list[Any]], None] | None = done

    def settle(self, slot: int, result: Message | list[Any]) -> None:
        """Set the result of one item."""
        self._results[slot] = result
        self._open -= 1
        if self._open == 0 and self._done is not None:
            # If `done` refers to this object, the request's batches would stay in memory until the
            # next garbage collection, which may be gigabytes later.
            done = self._done
            self._done = None
            done(self._results)

    def refuse(self, slot: int, error: AegisError) -> None:
        self.settle(slot, error_result(error))


def error_result(error: AegisError) -> list[Any]:
    """Return an error as a result: [code, message, details]."""
    code, fields = error_to_reply(error)
    return [int(code), *fields]
