"""A link: a connection to one shard, with a greeting and then requests.

The rules it protects: errors distinguish a request that was never sent (`Unavailable`) from one
that may have been received (`OutcomeUnknown`). And a request that was queued for one connection is
never sent on the next, because each connection has a new socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster.basics.concurrency.tasks import DeadlineTimer
from aegis_cluster.basics.concurrency.waiting import is_set_within
from aegis_cluster.client.connection import dry_run
from aegis_cluster.client.connection.delays import QuotaDelays
from aegis_cluster.client.connection.socket import ClientSocket
from aegis_cluster.errors import (
    AegisError,
    ConfigError,
    OutcomeUnknown,
    PeerViolation,
    Unauthorized,
    Unavailable,
    UnsupportedVersion,
    WrongCluster,
)
from aegis_cluster.host.loop_thread import started_in_thread
from aegis_cluster.limits import LINK_TIMEOUT_MS_DEFAULT
from aegis_cluster.network.dialer import Dialer
from aegis_cluster.network.link_limits import SILENT_MS
from aegis_cluster.network.link_socket import CONNECTED, LOST
from aegis_cluster.network.other_protocols import Server, examine
from aegis_cluster.security.handshakes import UNANSWERED, UNDECIDED, UNREACHABLE, needs_keys
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.hello import Hello, agree, hello_fields, link_timeout_in
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.quotas import NOTICE, ThrottleNotice
from aegis_cluster.wire.protocol import (
    PROTOCOL_VERSION,
    Api,
    Reply,
    WireBuffer,
    decode_reply,
    encode_request,
)

if TYPE_CHECKING:
    import zmq

    from aegis_cluster.security.acl.model import Caller
    from aegis_cluster.security.handshakes import Handshakes
    from aegis_cluster.security.keys import LinkKeys
    from aegis_cluster.wire.messages.base import Message, Request

    Done = Callable[[Reply | AegisError], None]

R = TypeVar("R", bound="Message")

HELLO_MS: Final = 5_000
BROKEN_S: Final = 0.02
"""The shortest time to wait for a connection that has broken."""
HEARTBEAT_BYTES_PER_S: Final = 512
"""The most bytes of pings and pongs, which are not part of a reply."""
POLLS: Final = frozenset({Api.FETCH, Api.GROUP_BEAT, Api.SUBSCRIPTION_POLL})
"""The requests that a shard keeps until there is something new."""
_HELLO: Final = 0
"""The correlation number of the greeting. Those of requests start at 1."""


class NotAccepted(Unauthorized, Unavailable):
    """The keys of the two ends do not match, so nothing was sent. The link continues to try."""


class Stranger(WrongCluster, Unavailable):
    """Another cluster answers at the address, so nothing was sent. The other nodes can serve, as
    if this one were down."""


class WrongPort(Unavailable):
    """Another protocol is spoken at the address."""


class Link:
    """Connects in the background, and again after each failure, until `close`. `ready` waits for
    the connection.

    keys: the keys for encryption; None: the link is not encrypted.
    insecure: allow that for another machine, too.
    caller: the user for whom a gateway acts on this link.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        endpoint: str,
        *,
        client_id: str,
        cluster_id: str,
        keys: LinkKeys | None = None,
        insecure: bool = False,
        caller: Caller | None = None,
    ) -> None:
        self._caller = caller
        self.endpoint = endpoint
        self.hello: Hello | None = None
        self.refusal: AegisError | None = None
        self.is_ready = False
        """Whether requests can be sent now."""
        self.delays = QuotaDelays()
        self.replies = 0
        """The number of messages that have come from the shard's loop."""
        self.timeout_s = LINK_TIMEOUT_MS_DEFAULT / 1_000
        """The node's `link_timeout`."""
        self.watch: Callable[[Link], None] = lambda _: None
        """Called at a request unless `is_watched`; see `Watchdog`."""
        self.is_watched = False
        self._last_non_poll = 0
        """The number of the last request that was no poll."""
        self._context = context
        self._keys = keys
        self._loop = asyncio.get_running_loop()
        self._me = Hello(PROTOCOL_VERSION, "client", cluster_id, 0, "", client_id, 0)
        self._numbers = itertools.count(1)
        self._pending: dict[int, Done] = {}
        self._deadlines: dict[int, float] = {}
        """The deadlines of the pending requests that `begin` has sent."""
        self._alarm = DeadlineTimer(self._loop, self._expire)
        self._is_greeted = False
        """Whether this connection is ready or refused."""
        self._broken_at: float | None = None
        """The time at which the last connection has broken; None: it has not."""
        self._news = asyncio.Event()
        """Set when `ready` has a result: a connection, a refusal, or a failed handshake."""
        self._probe: asyncio.Future[Server] | None = None
        """Finds out what serves at the address, after a failed handshake."""
        self._server: Server | None = None
        """The result of the probe."""
        self._last_event: int | None = None
        """The socket's last event, such as `UNANSWERED` for a handshake without an answer."""
        self._closed = False
        self._dialer: Dialer[ClientSocket] = Dialer(
            endpoint, keys, self._open, who="this client", on_resolved=self._name_resolved
        )
        self._timer: asyncio.TimerHandle | None = None
        if keys is None and not insecure and needs_keys(endpoint):
            self._closed = True
            self.fail(_needs_keys(endpoint))
            return
        self._dial()

    # ---- for callers

    def expect(self, cluster_id: str) -> None:
        """Talk only to this cluster from now on, whatever answers at the address later."""
        if self._me.cluster_id != cluster_id:
            self._me = self._me._replace(cluster_id=cluster_id)
            if self.is_ready and (refusal := self._stranger()) is not None:
                self.fail(refusal)

    @property
    def has_requests(self) -> bool:
        """Whether a request waits for its reply."""
        return bool(self._pending)

    @property
    def unanswered(self) -> int:
        """The number of requests that wait for their reply."""
        return len(self._pending)

    @property
    def only_polls(self) -> bool:
        """Whether the requests that wait are probably all of `POLLS`."""
        return self._last_non_poll not in self._pending

    def probe(self) -> None:
        """Ask the shard's loop for a reply, which only `replies` counts. A link that is not ready
        has its greeting under way."""
        if self.is_ready:
            self._send_hello(self.new_number())

    def suspend(self) -> None:
        """End the requests without a reply, and send no more until the shard answers a greeting.
        The connection stays, or a coordinator would take its end for that of this process."""
        if not self.is_ready:
            return
        self._stop_sending(f"The node at {self.endpoint} is connected, but does not answer.")
        if not self._send_hello(_HELLO):
            self._dial()

    def _stranger(self) -> Stranger | None:
        if self.hello is None or self._me.cluster_id in ("", self.hello.cluster_id):
            return None
        return Stranger(
            f"The node at {self.endpoint} belongs to cluster {self.hello.cluster_id}, not to"
            f" {self._me.cluster_id}."
        )

    def connect_wait_s(self, longest: float) -> float:
        """Seconds to wait for the connection before other nodes are asked.

        After a broken connection the node has probably died, and others will lead soon. So the wait
        is short at first, and grows with the time since then.
        """
        if self._broken_at is None:
            return longest
        return min(longest, max(BROKEN_S, (self._loop.time() - self._broken_at) / 4))

    async def ready(self, deadline: float) -> None:
        """Wait until the other side has answered the greeting.

        Raises `Unavailable` if it does not answer in time, and earlier after a broken connection;
        its refusal (`WrongCluster`, …); and `NotAccepted` as soon as that is known.
        """
        if not self._is_greeted and self.refusal is None:
            timeout_s = self.connect_wait_s(deadline - self._loop.time())
            if not await is_set_within(self._news, timeout_s):
                unknown = self._dialer.name.problem
                raise Unavailable(unknown or self._silence())
        if self.refusal is not None:
            raise self.refusal
        if self._server is not None and (protocol := self._server.other_protocol):
            raise WrongPort(
                f"{self.endpoint} is a listener for {protocol}. Give the native address (usually"
                " port 7101), or `kafka.bootstrap` in a test.",
                endpoint=self.endpoint,
            )
        problem = self._dialer.handshakes.problem
        if not self._is_greeted and problem is not None:
            raise NotAccepted(problem, endpoint=self.endpoint)

    def _silence(self) -> str:
        if self._last_event == UNDECIDED:
            return (
                f"The node at {self.endpoint} cannot check credentials yet: it has an empty disk,"
                " or has not reached a majority of its cluster since its start."
            )
        if self._dialer.is_connected or self._last_event == UNANSWERED:
            return f"The node at {self.endpoint} accepts connections, but does not answer."
        return f"Nothing answers at {self.endpoint}."

    async def ask(
        self, request: Request[R], parts: Sequence[WireBuffer] = (), *, deadline: float
    ) -> R:
        """Send a request and wait for its reply. Raises the errors of `request`, and
        `OutcomeUnknown` for an invalid reply."""
        reply = await self.request(request.api, request, parts, deadline=deadline)
        return reply_to(request, reply)

    async def request(
        self, api: Api, fields: Iterable[Any], parts: Sequence[WireBuffer] = (), *, deadline: float
    ) -> Reply:
        """Send a request and wait for its reply.

        Raises the error in the reply; `Unavailable` if nothing was sent; `OutcomeUnknown` if the
        connection broke or the deadline passed before the reply.
        """
        future: asyncio.Future[Reply] = self._loop.create_future()
        number = self.begin(api, fields, parts, deadline=deadline, done=partial(_resolve, future))
        try:
            return await future
        finally:
            self._pending.pop(number, None)
            self._deadlines.pop(number, None)

    def begin(
        self,
        api: Api,
        fields: Iterable[Any],
        parts: Sequence[WireBuffer] = (),
        *,
        deadline: float,
        done: Done,
    ) -> int:
        """Send a request as `send` does, and call `done` at the deadline at the latest."""
        number = self.send(api, fields, parts, deadline=deadline, done=done)
        self._deadlines[number] = deadline
        self._alarm.fire_by(deadline)
        return number

    def _expire(self, now: float) -> None:
        """Give up the requests whose deadlines have passed."""
        late = [number for number, deadline in self._deadlines.items() if deadline <= now]
        for number in late:
            del self._deadlines[number]
        self._alarm.fire_by(min(self._deadlines.values(), default=math.inf))
        for done in [self._pending.pop(number) for number in late]:
            done(self._too_late())

    async def request_while_receiving(
        self, api: Api, fields: Iterable[Any], *, answer_s: float, wait_s: float
    ) -> Reply:
        """Send a request with a long reply, whose deadline is extended while its bytes arrive.

        wait_s: seconds that the other side may wait before it answers.
        answer_s: the longest time without new bytes after that.

        Raises the errors of `request`.
        """
        future: asyncio.Future[Reply] = self._loop.create_future()
        deadline = self._loop.time() + wait_s + answer_s
        number = self.send(api, fields, deadline=deadline, done=partial(_resolve, future))
        timers: list[asyncio.TimerHandle] = []
        check = partial(self._check_timeout, future, wait_s + answer_s, answer_s, timers)
        timers.append(self._loop.call_at(deadline, check, self.received_bytes))
        try:
            return await future
        finally:
            timers[0].cancel()  # this also releases the reply
            self._pending.pop(number, None)

    def _check_timeout(
        self,
        future: asyncio.Future[Reply],
        timeout_s: float,
        again_s: float,
        timers: list[asyncio.TimerHandle],
        before: int,
    ) -> None:
        """Give up a request if almost nothing has arrived since `before` bytes; or look again."""
        received = self.received_bytes
        if received - before <= HEARTBEAT_BYTES_PER_S * timeout_s:
            _resolve(future, self._too_late())
        else:
            check = partial(self._check_timeout, future, timeout_s, again_s, timers)
            timers[0] = self._loop.call_later(again_s, check, received)

    def _too_late(self) -> OutcomeUnknown:
        return OutcomeUnknown(f"No answer came from {self.endpoint} in time.")

    @property
    def received_bytes(self) -> int:
        """The bytes that the present connection has received, pings included."""
        return 0 if self._dialer.socket is None else self._dialer.socket.received

    def send(
        self,
        api: Api,
        fields: Iterable[Any],
        parts: Sequence[WireBuffer] = (),
        *,
        deadline: float,
        done: Done,
    ) -> int:
        """Send a request at once. Returns its number.

        done: called with the result or error of `request` as soon as it is known, without another
            turn of the event loop. It is not called at the deadline.

        Raises `Unavailable` if nothing was sent; `done` is not called then.
        """
        if not self.is_ready:
            raise Unavailable(f"There is no connection to {self.endpoint} now.")
        if dry_run.ACTIVE:
            dry_run.check_request(api, fields)
        number = next(self._numbers)
        ms_left = max(0, int((deadline - self._loop.time()) * 1000))
        message = encode_request(api, fields, parts, correlation=number, ms_left=ms_left)
        socket = self._dialer.socket
        if socket is None or not socket.send(message):
            raise Unavailable(f"The connection to {self.endpoint} is full or gone.")
        self._pending[number] = done
        if api not in POLLS:
            self._last_non_poll = number
        if not self.is_watched:
            self.is_watched = True
            self.watch(self)
        return number

    def new_number(self) -> int:
        """Return a number that this link uses for nothing else."""
        return next(self._numbers)

    def forget(self, number: int) -> None:
        """Stop waiting for the reply to a request of `send`; its `done` is not called."""
        self._pending.pop(number, None)

    def fail(self, refusal: AegisError) -> None:
        """Refuse later requests, because the other side has failed permanently. Requests without a
        reply end as unknown."""
        self.refusal = refusal
        self._is_greeted = True
        self.is_ready = False
        self._fail_pending()
        self._news.set()

    def recover(self) -> None:
        """Undo `fail`, and connect again."""
        self.refusal = None
        self._lost()

    def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        self._dialer.close()
        self._fail_pending()

    def abandon(self) -> None:
        """Close the connection after the end of the event loop, when nobody waits for replies."""
        self._closed = True
        self._dialer.close()

    # ---- the connection

    def _open(self, address: str, handshakes: Handshakes) -> ClientSocket:
        return ClientSocket(
            self._context,
            address,
            handshakes=handshakes,
            on_message=self._received,
            on_event=self._changed,
        )

    def _changed(self, event: int) -> None:
        self._last_event = event
        if event == CONNECTED:
            self._connected()
        elif event == LOST:
            self._lost()
        else:  # a handshake has failed; the next key is tried after a pause
            self._dialer.refused(event, self._loop.time())
            self._diagnose(event)
            self._follow()

    def _diagnose(self, event: int) -> None:
        """Before keys are blamed, find out whether the other end is a node at all."""
        address = self._dialer.name.endpoint or ""
        has_tried_all = self._keys is None or self._dialer.handshakes.problem is not None
        is_unknown = self.hello is None and self._probe is None and address.startswith("tcp://")
        if event != UNREACHABLE and has_tried_all and is_unknown:
            self._probe = started_in_thread(partial(examine, address))
            self._probe.add_done_callback(self._examined)
        self._report_problem()

    def _examined(self, probe: asyncio.Future[Server]) -> None:
        if probe is not self._probe:  # a handshake has succeeded meanwhile
            return
        self._server = probe.result()
        if self._server.has_keys is not None:
            self._dialer.handshakes.compare(other_has_keys=self._server.has_keys)
        self._report_problem()

    def _report_problem(self) -> None:
        server = self._server
        if self._probe is not None and server is None:
            return
        if self._dialer.handshakes.problem is not None or (server and server.other_protocol):
            self._news.set()

    def _dial(self) -> None:
        if not self._closed:
            self._dialer.dial(self._loop.time())
            self._follow()

    def _follow(self) -> None:
        """Dial again whenever that is due."""
        if self._timer is not None:
            self._timer.cancel()
        wait_s = None if self._closed else self._dialer.follow(self._loop.time())
        self._timer = None if wait_s is None else self._loop.call_later(wait_s, self._follow)

    def _name_resolved(self) -> None:
        """Connect to an address that was found. The thread of the look-up calls this."""
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._follow)

    def _connected(self) -> None:
        self._dialer.connected()
        self._probe = self._server = None
        if not self._is_greeted:
            self._news.clear()
        self._send_hello(_HELLO)

    def _send_hello(self, number: int) -> bool:
        fields = hello_fields(self._me, self._caller)
        socket = self._dialer.socket
        message = encode_request(Api.HELLO, fields, correlation=number, ms_left=HELLO_MS)
        return socket is not None and socket.send(message)

    def _lost(self) -> None:
        """End the requests without a reply, because the connection has broken, and connect again
        with a new socket. So no queued request is sent later."""
        self._stop_sending()
        self._dial()

    def _stop_sending(self, why: str = "") -> None:
        self._is_greeted = self.is_ready = False
        if self._broken_at is None:
            self._broken_at = self._loop.time()
        self._news.clear()
        self._fail_pending(why)

    def _fail_pending(self, why: str = "") -> None:
        why = why or f"The connection to {self.endpoint} broke before an answer."
        pending = self._pending
        self._pending = {}
        self._deadlines.clear()
        self._alarm.cancel()
        for done in pending.values():
            done(OutcomeUnknown(why))

    def _received(self, message: list[WireBuffer]) -> None:
        self.replies += 1
        try:
            reply = decode_reply(message)
            if reply.correlation == _HELLO:
                self._greeted(reply)
                return
            if reply.correlation == NOTICE:
                self._delayed(read(ThrottleNotice, reply.fields).requests)
                return
            refusal = error_from_reply(reply.code, reply.fields) if reply.code else None
        except PeerViolation:
            self._lost()
            return
        done = self._pending.pop(reply.correlation, None)
        if done is None:
            return
        self._deadlines.pop(reply.correlation, None)
        if refusal is not None and "hello" in refusal.details:
            self._connected()  # the node has restarted or forgotten this client, so greet it again
        done(reply if refusal is None else refusal)

    def _delayed(self, requests: list[int]) -> None:
        """Wait longer for answers that a quota holds back."""
        if requests:
            self.delays.note(self._loop.time())
        else:
            self.delays.note_poll(self._loop.time())
        for number in self._deadlines.keys() & requests:
            self._deadlines[number] = max(self._deadlines[number], self.delays.until)

    def _greeted(self, reply: Reply) -> None:
        self._broken_at = None
        self.refusal = error_from_reply(reply.code, reply.fields) if reply.code else None
        if isinstance(self.refusal, WrongCluster):
            self.refusal = Stranger(self.refusal.message)
        if self.refusal is None:
            self.hello = Hello.from_fields(reply.fields)
            self._take_timeout(link_timeout_in(reply.fields))
            self.refusal = self._stranger()
            try:
                agree(self.hello)
            except UnsupportedVersion as refusal:
                self.refusal = refusal
        self._is_greeted = True
        self.is_ready = self.refusal is None
        self._news.set()

    def _take_timeout(self, link_ms: int) -> None:
        """Wait for the node as long as its peers do."""
        self.timeout_s = link_ms / 1_000
        if self._dialer.socket is not None:
            self._dialer.socket.silent_ms = SILENT_MS + max(0, link_ms - LINK_TIMEOUT_MS_DEFAULT)


def reply_to[R: "Message"](request: Request[R], reply: Reply) -> R:
    """Parse the reply to a request. Raises `OutcomeUnknown` if it is invalid."""
    try:
        return read(request.reply(), reply.fields)
    except PeerViolation as error:
        raise OutcomeUnknown(f"A node's reply is malformed. {error}") from error


def _resolve(future: asyncio.Future[Reply], outcome: Reply | AegisError) -> None:
    if future.done():
        return  # the caller was cancelled
    if isinstance(outcome, AegisError):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


def _needs_keys(endpoint: str) -> ConfigError:
    return ConfigError(
        f"{endpoint} is not on this machine, and this client has no keys. Set AEGIS_CREDENTIAL"
        " or AEGIS_SECRET. For nodes with key files, make some with `aegis"
        " keys new` and name them in `[streaming.security]` of aegis.toml (`key`, `servers`), with"
        " --client-key and --server-keys, or with `keys=`; or say `insecure = true` there, if"
        " everybody on the network may read and change what is sent.",
        endpoint=endpoint,
    )
