"""A link greets its node and survives refusals, broken connections, late and invalid replies."""

from __future__ import annotations

import asyncio
import errno
import gc
import resource
import socket
import sys
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import pytest
import zmq

from aegis_cluster.client.connection.link import Link
from aegis_cluster.errors import (
    NotReady,
    OutcomeUnknown,
    PeerViolation,
    Unavailable,
    UnsupportedVersion,
    WrongCluster,
)
from aegis_cluster.network.zeromq import new_context
from aegis_cluster.wire.hello import Hello
from aegis_cluster.wire.protocol import Api, Request, encode_reply
from tests.client.fake_node import FakeNode, fake_node, mute, run_on_sockets, until
from tests.client.slow_wire import slow_wire, stopped_later, unless_frozen
from tests.ports import free_endpoints
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


def after(seconds: float) -> float:
    return asyncio.get_running_loop().time() + seconds


def far() -> float:
    """A deadline that no test reaches, so a call that waits for it fails the test."""
    return after(3_600)


@asynccontextmanager
async def link_to(endpoint: str, *, insecure: bool = False) -> AsyncIterator[Link]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    link = Link(context, endpoint, client_id="ab" * 16, cluster_id="", insecure=insecure)
    try:
        yield link
    finally:
        link.close()
        context.destroy(linger=0)


def test_a_link_greets_the_node_and_sends_requests() -> None:
    async def test() -> None:
        async with fake_node() as node, link_to(node.endpoint) as link:
            await link.ready(far())
            assert link.hello is not None
            assert link.hello.node == 1
            reply = await link.request(Api.METADATA, [0, None], deadline=far())
            assert reply.fields[0] == "fake"

    run_on_sockets(test())


def test_a_link_where_nothing_listens_is_unavailable() -> None:
    async def test() -> None:
        async with fake_node() as node:
            endpoint = node.endpoint
        async with link_to(endpoint) as link:
            with pytest.raises(Unavailable):
                await link.ready(after(0.05))
            with pytest.raises(Unavailable):
                await link.request(Api.STATUS, [], deadline=far())

    run_on_sockets(test())


@pytest.mark.parametrize("kind", [WrongCluster, UnsupportedVersion])
def test_a_refused_greeting_is_reported_at_once(kind: type[WrongCluster]) -> None:
    async def test() -> None:
        def refuse(_: Request) -> None:
            raise kind("not you")

        async with fake_node() as node, link_to(node.endpoint) as link:
            node.answers[Api.HELLO] = refuse
            with pytest.raises(kind):
                await link.ready(far())
            assert not link.is_ready
            with pytest.raises(Unavailable):
                await link.request(Api.STATUS, [], deadline=far())

    run_on_sockets(test())


def test_a_node_with_another_protocol_version_is_refused() -> None:
    async def test() -> None:
        async with fake_node() as node, link_to(node.endpoint) as link:
            node.answers[Api.HELLO] = lambda _: Hello(9, "peer", "fake", 1, "", "", 0).to_fields()
            with pytest.raises(UnsupportedVersion):
                await link.ready(far())

    run_on_sockets(test())


def test_a_link_greets_a_new_process_after_a_refusal() -> None:
    async def test() -> None:
        def refuse(_: Request) -> None:
            raise WrongCluster("not you")

        async with fake_node() as node, link_to(node.endpoint) as link:
            node.answers[Api.HELLO] = refuse
            with pytest.raises(WrongCluster):
                await link.ready(far())
            await node.close()
            other = FakeNode(base_port=node.base_port)
            try:
                await until(lambda: bool(link.is_ready))
            finally:
                await other.close()

    run_on_sockets(test())


def test_a_link_stays_with_its_cluster_whatever_answers_at_its_address_later() -> None:
    async def test() -> None:
        async with fake_node() as node, link_to(node.endpoint) as link:
            await link.ready(far())
            link.expect("fake")
            await node.close()
            copy = FakeNode(base_port=node.base_port)
            copy.answers[Api.HELLO] = lambda _: Hello(1, "peer", "fake-1", 1, "", "", 0).to_fields()
            try:
                await until(lambda: link.refusal is not None)
                assert Hello.from_fields(copy.requests[0].fields).cluster_id == "fake"
                assert isinstance(link.refusal, WrongCluster)
                assert isinstance(link.refusal, Unavailable), "callers go on to other nodes"
                assert not link.is_ready
            finally:
                await copy.close()

    run_on_sockets(test())


def test_a_link_reconnects_and_reports_requests_under_way_as_unknown() -> None:
    async def test() -> None:
        async with fake_node() as node, link_to(node.endpoint) as link:
            node.answers[Api.METADATA] = mute
            await link.ready(far())
            request = asyncio.create_task(link.request(Api.METADATA, [0, None], deadline=far()))
            await until(lambda: bool(node.count(Api.METADATA)))
            await node.close()
            with pytest.raises(OutcomeUnknown):
                await request
            other = FakeNode(base_port=node.base_port)
            try:
                await until(lambda: link.is_ready)
                await link.request(Api.METADATA, [0, None], deadline=far())
                assert other.count(Api.METADATA) == 1, "no earlier request is sent again"
            finally:
                await other.close()

    run_on_sockets(test())


def test_a_link_reconnects_once_the_process_has_free_descriptors(monkeypatch) -> None:
    async def test() -> None:
        async with fake_node() as node, link_to(node.endpoint) as link:
            await link.ready(far())
            tries = []

            def refuse(*_: Any) -> None:
                tries.append(1)
                raise zmq.ZMQError(errno.EMFILE)

            with monkeypatch.context() as patched:
                patched.setattr("aegis_cluster.network.link_socket.LinkSocket.__init__", refuse)
                await node.close()
                await until(lambda: len(tries) > 1)
            other = FakeNode(base_port=node.base_port)
            try:
                await until(lambda: link.is_ready)
            finally:
                await other.close()

    run_on_sockets(test())


def test_waiting_for_a_broken_connection_ends_far() -> None:
    async def test() -> None:
        async with fake_node() as node, link_to(node.endpoint) as link:
            assert link.connect_wait_s(9.0) == 9.0
            await link.ready(far())
            await node.close()
            await until(lambda: not link.is_ready)
            assert link.connect_wait_s(9.0) < 9.0
            with pytest.raises(Unavailable):
                await link.ready(far())
            other = FakeNode(base_port=node.base_port)
            try:
                await until(lambda: link.is_ready)
                assert link.connect_wait_s(9.0) == 9.0
            finally:
                await other.close()

    run_on_sockets(test())


def test_a_late_reply_does_not_answer_another_request() -> None:
    async def test() -> None:
        release = asyncio.Event()

        async def slow(request: Request) -> list[Any]:
            await release.wait()
            return node.metadata(request)

        async with fake_node() as node, link_to(node.endpoint) as link:
            await link.ready(far())
            node.answers[Api.METADATA] = slow
            with pytest.raises(OutcomeUnknown):
                await link.request(Api.METADATA, [0, None], deadline=after(0.03))
            release.set()
            reply = await link.request(Api.INIT_PRODUCER, [], deadline=far())
            assert (reply.api, reply.fields) == (Api.INIT_PRODUCER, [7, 0])
            assert not link._pending

    run_on_sockets(test())


def test_requests_without_a_reply_end_at_their_own_deadlines() -> None:
    async def test() -> None:
        ended = []
        async with fake_node() as node, link_to(node.endpoint) as link:
            await link.ready(far())
            node.answers[Api.METADATA] = mute
            now = after(0)
            for wait_s in (3_600, 0.04, 0.02, 0.06):

                def done(outcome, wait_s=wait_s):
                    ended.append((wait_s, type(outcome), after(0.001) >= now + wait_s))

                link.begin(Api.METADATA, [0, None], deadline=now + wait_s, done=done)
            await until(lambda: len(ended) >= 3)
        late = {(wait_s, OutcomeUnknown, True) for wait_s in (0.02, 0.04, 0.06)}
        assert set(ended[:3]) == late
        assert ended[3:] == [(3_600, OutcomeUnknown, False)]

    run_on_sockets(test())


def test_an_invalid_reply_makes_the_link_reconnect() -> None:
    async def test() -> None:
        async with fake_node() as node, link_to(node.endpoint) as link:
            await link.ready(far())
            node.answers[Api.METADATA] = lambda _: b"junk"
            with pytest.raises(OutcomeUnknown):
                await link.request(Api.METADATA, [0, None], deadline=far())
            await until(lambda: link.is_ready)
            assert node.count(Api.HELLO) == 2

    run_on_sockets(test())


def test_an_invalid_refusal_ends_its_request_at_once() -> None:
    async def test() -> None:
        def broken(request: Request) -> bytes:
            (part,) = encode_reply(request.api, ["?"], correlation=request.correlation, code=150)
            return bytes(part)

        async with fake_node() as node, link_to(node.endpoint) as link:
            await link.ready(far())
            node.answers[Api.METADATA] = broken
            with pytest.raises((PeerViolation, OutcomeUnknown)):
                await link.request(Api.METADATA, [0, None], deadline=far())

    run_on_sockets(test())


def test_a_node_that_does_not_know_the_client_is_greeted_again() -> None:
    async def test() -> None:
        def unknown(_: Request) -> None:
            raise NotReady("hello first", hello=1)

        async with fake_node() as node, link_to(node.endpoint) as link:
            await link.ready(far())
            node.answers[Api.STATUS] = unknown
            with pytest.raises(NotReady):
                await link.request(Api.STATUS, [], deadline=far())
            await until(lambda: node.count(Api.HELLO) >= 2)

    run_on_sockets(test())


@pytest.mark.parametrize("is_patient", [False, True])
def test_a_request_cancelled_while_the_link_closes_leaves_no_unretrieved_error(
    is_patient: bool,
) -> None:
    async def test() -> None:
        reported: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: reported.append(context)
        )
        async with fake_node() as node, link_to(node.endpoint) as link:
            node.answers[Api.FETCH] = mute
            await link.ready(far())
            if is_patient:
                asking = link.request_while_receiving(Api.FETCH, [], wait_s=5, answer_s=WAIT_MAX_S)
            else:
                asking = link.request(Api.FETCH, [], deadline=far())
            task = asyncio.create_task(asking)
            await until(lambda: node.count(Api.FETCH))
            link.close()
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled()
            del task, asking
            gc.collect()
        assert reported == []

    run_on_sockets(test())


@pytest.mark.parametrize("is_patient", [False, True])
def test_an_answer_is_released_without_a_garbage_collection(is_patient: bool) -> None:
    """Answers of some megabytes would soon fill the memory, and nodes count them as unsent."""

    async def test() -> None:
        async with fake_node() as node, link_to(node.endpoint) as link:
            node.answers[Api.FETCH] = lambda _: ([], [bytes(3_000_000)])
            await link.ready(far())
            gc.disable()
            try:
                if is_patient:
                    reply = await link.request_while_receiving(
                        Api.FETCH, [], wait_s=5, answer_s=WAIT_MAX_S
                    )
                else:
                    reply = await link.request(Api.FETCH, [], deadline=far())
                part, alone = reply.parts[0], object()
                del reply
                await until(lambda: sys.getrefcount(part) == sys.getrefcount(alone))
            finally:
                gc.enable()

    run_on_sockets(test())


# ---- slow, silent and changing networks


@pytest.mark.slow
def test_a_large_answer_over_a_slow_link_arrives(monkeypatch) -> None:
    """The transfer takes longer than a node may be silent, and longer than `answer_s`."""

    async def test() -> None:
        chunk = bytes(1_500_000)
        async with (
            fake_node() as node,
            slow_wire(node.endpoint, 600_000) as endpoint,
            link_to(endpoint) as link,
        ):
            node.answers[Api.FETCH] = lambda _: ([], [chunk])
            await link.ready(far())
            reply = await link.request_while_receiving(Api.FETCH, [], wait_s=0.1, answer_s=1.0)
            assert len(reply.parts[0]) == len(chunk)
            assert node.count(Api.HELLO) == 1, "the link keeps its connection"

    run_on_sockets(unless_frozen(test))


@pytest.mark.slow
def test_a_link_to_a_stopped_node_is_soon_lost() -> None:
    """Its connections stay open, and no data arrive."""

    async def test() -> None:
        async with (
            fake_node() as node,
            stopped_later(node.endpoint) as (endpoint, stop),
            link_to(endpoint) as link,
        ):
            await link.ready(far())
            stop()
            await until(lambda: not link.is_ready)

    run_on_sockets(test())


@pytest.mark.slow
def test_a_link_follows_a_host_name_to_its_new_address(monkeypatch) -> None:
    async def test() -> None:
        async with fake_node() as node:
            port = node.endpoint.rpartition(":")[2]
            addresses = ["127.0.0.2"]  # nothing listens there
            monkeypatch.setattr(
                socket,
                "getaddrinfo",
                lambda host, port, **_: [
                    (socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port))
                    for address in addresses
                ],
            )
            monkeypatch.setattr("aegis_cluster.network.dialer.LOOK_UP_S", 0.05)
            async with link_to(f"tcp://node-1:{port}", insecure=True) as link:
                with pytest.raises(Unavailable):
                    await link.ready(after(0.2))
                addresses[:] = ["127.0.0.1"]
                await until(lambda: link.is_ready)

    run_on_sockets(test())


def test_a_link_leaves_an_address_where_every_handshake_fails(monkeypatch) -> None:
    """For example that of a proxy whose node has moved."""

    async def hang_up(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    async def test() -> None:
        async with fake_node() as node:
            port = int(node.endpoint.rpartition(":")[2])
            monkeypatch.setattr(
                socket,
                "getaddrinfo",
                lambda host, port, **_: [
                    (socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port))
                    for address in ("127.0.0.2", "127.0.0.1")
                ],
            )
            monkeypatch.setattr("aegis_cluster.network.dialer.LOOK_UP_S", 0.2)
            proxy = socket.create_server(("127.0.0.2", port))
            async with (
                await asyncio.start_server(hang_up, sock=proxy),
                link_to(f"tcp://node-1:{port}", insecure=True) as link,
            ):
                await until(lambda: link.is_ready)

    run_on_sockets(test())


def test_a_client_may_have_more_links_than_the_default_of_zeromq() -> None:
    async def test() -> None:
        context, (nobody,) = new_context(), free_endpoints(1)
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 8_192), hard))
        links: list[Link] = []
        try:
            links += (Link(context, nobody, client_id="x", cluster_id="") for _ in range(400))
            assert len(links) == 400
        finally:
            for link in links:
                link.close()
            context.destroy(linger=0)
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

    run_on_sockets(test())
