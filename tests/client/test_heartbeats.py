"""A group member ignores answers to an earlier session."""

from __future__ import annotations

import asyncio
import threading
from typing import TYPE_CHECKING, Any

from aegis_cluster import StreamingEngine
from aegis_cluster.client.read.heartbeats import GroupSession, MemberConfig
from aegis_cluster.errors import MemberFenced
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import fake_node, run_on_sockets, topic_info, until
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    import pytest

    from aegis_cluster.client.read.heartbeats import MembershipEvent
    from aegis_cluster.wire.protocol import Request


def test_a_refusal_of_an_earlier_session_does_not_affect_the_new_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The member may have joined again already, because a commit was refused first. Another join
    would be refused, because the new session is alive."""

    async def test() -> None:
        async with (
            fake_node(topic_info("t"), topic_info("__groups", first_log=9)) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            gate = asyncio.Event()

            async def fenced(_: Request) -> Any:
                await gate.wait()
                raise MemberFenced("It was silent for too long.")

            node.answers |= {
                Api.INTERNAL_TOPIC: lambda _: [1],
                Api.GROUP_BEAT: fenced,
                Api.GROUP_LEAVE: lambda _: [],
            }
            news: list[MembershipEvent] = []
            config = MemberConfig("g", "m", static=False, topics=("t",), session_timeout_ms=30_000)
            session = GroupSession(engine.session.background, config, news.append)
            reported, goes_on = threading.Event(), threading.Event()
            report: Any = session._report

            def noted(*what: Any) -> None:
                report(*what)
                reported.set()

            monkeypatch.setattr(session, "_report", noted)
            session.join()
            await until(lambda: node.count(Api.GROUP_BEAT) == 1)
            engine.session.background.call(goes_on.wait)
            gate.set()
            await until(lambda: not node._waiting)
            node.answers[Api.GROUP_BEAT] = lambda _: None
            goes_on.set()
            assert reported.wait(WAIT_MAX_S)
            session.join()
            await until(lambda: node.count(Api.GROUP_BEAT) == 2)
            assert news == []
            await session.leave()

    run_on_sockets(test())
