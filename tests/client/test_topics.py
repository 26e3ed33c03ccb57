"""A topic that another program has created meanwhile is accepted by those who only need it."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import InvalidTopic, OutcomeUnknown, TopicExists
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import fake_node, run

if TYPE_CHECKING:
    from aegis_cluster.errors import AegisError
    from aegis_cluster.wire.protocol import Request


@pytest.mark.parametrize(
    ("refusal", "exist_ok", "is_accepted"),
    [(TopicExists, True, True), (TopicExists, False, False), (InvalidTopic, True, False)],
)
def test_a_refusal_after_an_unanswered_try_is_unknown_unless_the_topic_may_exist(
    refusal: type[AegisError], exist_ok: bool, is_accepted: bool
) -> None:
    async def test() -> None:
        def refuse_the_second(_: Request) -> None:
            if node.count(Api.CREATE_TOPIC) > 1:
                raise refusal("No.")

        async with fake_node() as node, StreamingEngine.connect(node.endpoint) as engine:
            node.answers[Api.CREATE_TOPIC] = refuse_the_second
            with nullcontext() if is_accepted else pytest.raises(OutcomeUnknown, match="earlier"):
                await engine.create_topic("t", exist_ok=exist_ok)
            assert node.count(Api.CREATE_TOPIC) == 2

    run(test())
