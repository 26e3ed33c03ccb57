"""An explanation for a coordinator that does not answer, and for one that refuses the request."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from aegis_cluster.errors import AegisError, RequestTimeout, TopicNotFound
from aegis_cluster.monitoring.explain import gather


class Refusing:
    """An engine that answers every request with an error."""

    def __init__(self, error: AegisError) -> None:
        self.error = error

    def group(self, _name: str) -> Refusing:
        return self

    def persistent_subscription(self, _topic: str, _name: str) -> Refusing:
        return self

    async def describe(self, *, timeout: float) -> None:
        raise self.error

    async def describe_transaction(self, _name: str, *, timeout: float) -> None:
        raise self.error


def explained(kind: str, error: AegisError, status: dict[str, Any]) -> Any:
    async def look() -> dict[str, Any]:
        return status

    engine: Any = Refusing(error)
    if kind == "txn":
        return asyncio.run(gather.transaction(engine, look, "billing"))
    ask = gather.group if kind == "group" else gather.subscription
    return asyncio.run(ask(engine, look, "orders/billing", 0))


NOTHING: dict[str, Any] = {"nodes": [], "topics": []}


def dead(topic: str) -> dict[str, Any]:
    """Return a status in which the only replica of a topic does not answer."""
    numbers = dict.fromkeys(("log_start", "high_watermark", "last_stable", "leader"))
    partition = {"partition": 0, "group": 9, "replicas": ["node-2"], "in_sync": [], **numbers}
    node = {"name": "node-2", "alive": False, "shards": []}
    return {"nodes": [node], "topics": [{"name": topic, "partitions": [partition]}]}


@pytest.mark.parametrize(
    ("kind", "topic", "what"),
    [
        ("group", "__groups", "Nobody coordinates group orders/billing"),
        (
            "subscription",
            "__subscriptions",
            "Nobody coordinates the subscription billing of orders",
        ),
        ("txn", "__transactions", "Nobody coordinates transactional id billing"),
    ],
)
def test_a_silent_coordinator_is_explained_by_the_state_of_its_partition(
    kind: str, topic: str, what: str
) -> None:
    (found,) = explained(kind, RequestTimeout("no answer"), dead(topic)).findings
    assert (found.code, found.blocks) == ("no_coordinator", True)
    assert found.what.startswith(what)
    assert "node-2 does not answer" in found.what
    (found,) = explained(kind, RequestTimeout("no answer"), NOTHING).findings
    assert (found.code, found.blocks) == ("no_answer", True)


@pytest.mark.parametrize("kind", ["group", "subscription", "txn"])
def test_a_refusal_is_raised_and_not_treated_as_silence(kind: str) -> None:
    with pytest.raises(TopicNotFound):
        explained(kind, TopicNotFound("There is no topic 'orders'."), NOTHING)
