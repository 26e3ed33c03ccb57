"""One connection of a Kafka client, without a socket and a clock: bytes in, requests and bytes out.

The idea: a request begins when all before it are answered, as in Kafka. Only writes overlap, so
that several batches share one sync of the disk.

The rules it protects: responses leave in the order of the requests. An announced size takes no
memory. A client that has to log in can do nothing else before.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster import limits
from aegis_cluster.errors import PeerViolation
from aegis_cluster.kafka import codec
from aegis_cluster.kafka.gateway import Caller
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest, ApiVersionsResponse
from aegis_cluster.kafka.messages.records import FetchRequest, ProduceRequest
from aegis_cluster.kafka.messages.security import (
    SaslAuthenticateRequest,
    SaslAuthenticateResponse,
    SaslHandshakeRequest,
)

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Peer
    from aegis_cluster.kafka.messages.base import Buffer, KafkaRequest, Response

_SIZE: Final = struct.Struct(">i")
_REQUEST_HEADER: Final = struct.Struct(">hhih")
"""API, version, correlation id, and the length of the client's id."""
_RESPONSE_HEADER: Final = struct.Struct(">ii")
"""Size and correlation id."""
BEFORE_LOGIN: Final = (ApiVersionsRequest, SaslHandshakeRequest, SaslAuthenticateRequest)
_CHUNKS_MAX: Final = 1_024


class KafkaCall(msgspec.Struct, eq=False):
    """A request that has begun.

    correlation: None for a bare token of a login.
    size: its bytes.
    response: None until it is answered.
    is_alone: no later write may overlap it.
    """

    request: KafkaRequest[Any]
    caller: Caller
    correlation: int | None
    size: int
    response: list[Buffer] | None = None
    is_alone: bool = False


class KafkaConnection:
    """Give it what arrives (`receive`), carry out each `next_call`, `answer` these in any order,
    and send what `take_output` returns.

    kinds: the requests that are answered, besides Produce.
    """

    def __init__(self, kinds: Iterable[type[KafkaRequest[Any]]], peer: Peer) -> None:
        self.peer = peer
        offered: list[type[KafkaRequest[Any]]] = [*kinds, ProduceRequest]
        self._kinds = {kind.api.key: kind for kind in offered}
        self._chunks: list[Buffer] = []
        """The received bytes that do not form a request yet."""
        self.unread = 0
        """The bytes in these chunks."""
        self._wanted = _SIZE.size
        """Nothing can be read before there are so many."""
        self._next: KafkaCall | None = None
        """A request that was read, and waits for those before it."""
        self._calls: deque[KafkaCall] = deque()
        self._calls_bytes = 0
        self.has_output = False
        """Whether `take_output` would end a call."""

    def receive(self, data: bytes) -> None:
        """Take the next bytes from the client."""
        self._chunks.append(data)
        self.unread += len(data)
        if len(self._chunks) > _CHUNKS_MAX:  # many tiny ones would take far more memory
            self._chunks = [b"".join(self._chunks)]

    @property
    def is_idle(self) -> bool:
        """Whether no request is under way."""
        return not self._calls

    @property
    def lacking(self) -> int:
        """The bytes that the request which is arriving still needs; 0 if its size is unknown."""
        return max(0, self._wanted - self.unread) if self._wanted > _SIZE.size else 0

    @property
    def is_ahead(self) -> bool:
        """Whether no more bytes are needed now: a whole request waits already, or the answer to
        one decides whether there may be more."""
        if self._next is not None:
            return True
        # `user` is None before the login. A `refusal` is a reason to close after the pending
        # responses.
        return (self.peer.user is None or bool(self.peer.refusal)) and not self.is_idle

    def next_call(self) -> KafkaCall | None:
        """Return the next request that may begin. Raises `PeerViolation`; the connection must be
        closed then."""
        if self.peer.refusal:
            if self.is_idle:
                raise PeerViolation(self.peer.refusal)
            return None
        call = self._next
        if call is None:
            # An answer may log the client in, which decides what the next request may be.
            if self.unread < self._wanted or (self.peer.user is None and self._calls):
                return None
            frame = self._next_frame()
            if frame is None:
                return None
            call = self._next = self._read(frame)
        if self._calls and not self._may_overlap(call):
            return None
        self._next = None
        self._calls.append(call)
        self._calls_bytes += call.size
        return call

    def answer(self, call: KafkaCall, response: Response | None) -> None:
        """Take the response to a call; None: the client expects none."""
        call.response = [] if response is None else _framed(call, response)
        self.has_output = self._calls[0].response is not None

    def take_output(self) -> bytes:
        """Return the bytes that are to be sent now. More calls may begin after this."""
        output: list[Buffer] = []
        while self._calls and (response := self._calls[0].response) is not None:
            output += response
            self._calls_bytes -= self._calls.popleft().size
        self.has_output = False
        return b"".join(output)

    def _may_overlap(self, call: KafkaCall) -> bool:
        calls = self._calls
        return (
            isinstance(call.request, ProduceRequest)
            and isinstance(calls[-1].request, ProduceRequest)
            and not calls[-1].is_alone
            and len(calls) < limits.KAFKA_WRITES_IN_FLIGHT_MAX
            and self._calls_bytes < limits.KAFKA_WRITES_IN_FLIGHT_BYTES_MAX
        )

    def _next_frame(self) -> memoryview | None:
        """Return the next request's bytes, once all of them are there."""
        chunks = self._chunks
        data = memoryview(chunks[0] if len(chunks) == 1 else b"".join(chunks))
        (size,) = _SIZE.unpack_from(data)
        is_known = self.peer.user is not None
        most = limits.KAFKA_REQUEST_BYTES_MAX if is_known else limits.KAFKA_LOGIN_BYTES_MAX
        if not 0 <= size <= most:
            raise PeerViolation(
                f"A request says that it has {size} bytes; at most {most} are possible. Does the"
                " client speak Kafka's protocol, with TLS only if the node has it?"
            )
        end = _SIZE.size + size
        if end > len(data):
            self._chunks = [data]
            self._wanted = end
            return None
        self._chunks = [data[end:]] if end < len(data) else []
        self._wanted = _SIZE.size
        self.unread -= end
        return data[_SIZE.size : end]

    def _read(self, frame: memoryview) -> KafkaCall:
        # After SaslHandshake version 0, SASL tokens come without request headers.
        if self.peer.sends_bare_tokens:
            token = SaslAuthenticateRequest(bytes(frame))
            return KafkaCall(token, Caller(0, "", self.peer), None, len(frame))
        if len(frame) < _REQUEST_HEADER.size:
            raise PeerViolation("A request is shorter than its header.")
        key, version, correlation, id_bytes = _REQUEST_HEADER.unpack_from(frame)
        kind = self._kinds.get(key)
        if kind is None:
            raise PeerViolation(f"A request is for API {key}, which this broker does not offer.")
        if self.peer.user is None and kind not in BEFORE_LOGIN:
            raise PeerViolation(f"A {kind.__name__} came before the client had authenticated.")
        at = _REQUEST_HEADER.size + max(0, id_bytes)
        client_id = str(frame[_REQUEST_HEADER.size : at], "utf-8", "replace")
        caller = Caller(version, client_id, self.peer)
        request: KafkaRequest[Any] | None = None
        if version not in kind.api.versions:
            if kind is not ApiVersionsRequest:
                raise PeerViolation(
                    f"This broker does not offer version {version} of {kind.__name__}."
                )
            request = ApiVersionsRequest()
        elif kind is FetchRequest and self.peer.is_librdkafka:
            # The handler compares the raw bytes with the last fetch, and decodes only the changes.
            request = FetchRequest()
            caller = Caller(version, client_id, self.peer, bytes(frame[at:]))
        if request is None:
            request = codec.decode(kind, version, frame, at, tags=kind.api.is_flexible(version))
        return KafkaCall(request, caller, correlation, len(frame))


def _framed(call: KafkaCall, response: Response) -> list[Buffer]:
    if call.correlation is None:  # such a login reports its failure only by closing
        assert isinstance(response, SaslAuthenticateResponse)
        token = response.auth_bytes
        return [] if response.error_code else [_SIZE.pack(len(token)) + token]
    version = call.caller.version
    if version not in response.api.versions:
        version = 0  # a client that is too new reads the versions in the oldest encoding
    out = codec.Output()
    out += bytes(_RESPONSE_HEADER.size)
    # A client reads the versions before it knows which header the broker has.
    if response.api.is_flexible(version) and not isinstance(response, ApiVersionsResponse):
        out += codec.NO_TAGS
    codec.encode(response, version, out)
    _RESPONSE_HEADER.pack_into(out, 0, out.size - _SIZE.size, call.correlation)
    return out.chunks()
