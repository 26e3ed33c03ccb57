"""All calls of docs/from-kafka.md run, from top to bottom.

The calls of Kafka's clients use a Kafka cluster that librdkafka simulates in this process.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import re
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import create_autospec

import aiokafka
import aiokafka.admin
import pytest

import aegis_cluster
import aegis_cluster.sync
from tests.pages.blocks import ROOT, blocks

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path
    from types import CodeType

PAGE = (ROOT / "docs" / "from-kafka.md").read_text("utf-8")
PAYLOADS = (7, {"amount": 5}, b"7", b'{"amount": 5}')

pytestmark = pytest.mark.slow


class OnlyOnce(ast.NodeTransformer):
    """Ends every loop over messages after the first one."""

    def visit_For(self, loop: ast.For) -> ast.For:
        loop.body.append(ast.Break())
        return loop

    visit_AsyncFor = visit_For


def program(library: str, side: int) -> CodeType:
    """Compile the calls below "From `library`": those of the library (side 1), or ours (2)."""
    section = PAGE.partition(f"## From {library}\n")[2].partition("\n## ")[0]
    calls = [re.split(r"^# .*\n", one.text, flags=re.MULTILINE)[side] for one in blocks(section)]
    assert len(calls) > 10
    tree = ast.fix_missing_locations(OnlyOnce().visit(ast.parse("\n".join(calls))))
    return compile(tree, "from-kafka.md", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def run(code: CodeType, names: dict[str, Any]) -> None:
    """Run the calls, with or without `await`."""

    async def main() -> None:
        async with asyncio.timeout(120):
            await eval(code, names)
            for one in names.values():  # stops clients that the page leaves open
                if isinstance(one, aiokafka.AIOKafkaConsumer | aiokafka.AIOKafkaProducer):
                    await one.stop()

    if code.co_flags & inspect.CO_COROUTINE:
        asyncio.run(main())
    else:
        exec(code, names)


@pytest.mark.parametrize(
    ("library", "package"), [("aiokafka", aegis_cluster), ("confluent-kafka", aegis_cluster.sync)]
)
def test_the_calls_of_this_package_run(library: str, package: Any, tmp_path: Path) -> None:
    """An embedded engine replaces the cluster."""

    class Embedded(package.StreamingEngine):
        @staticmethod
        def connect(_: str) -> Any:
            return package.StreamingEngine.open(tmp_path)

    names = {"Offset": aegis_cluster.Offset, "datetime": datetime, "UTC": UTC}
    names["StreamingEngine"] = Embedded
    run(program(library, 2), names)
    assert names["message"].payload in PAYLOADS


@pytest.fixture
def kafka() -> Iterator[str]:
    """Return the address of a simulated Kafka cluster."""
    client = pytest.importorskip("confluent_kafka").Producer(
        {"test.mock.num.brokers": 1, "test.mock.broker.rtt": 0, "log_level": 3}
    )
    (broker,) = client.list_topics(timeout=60).brokers.values()
    yield f"{broker.host}:{broker.port}"
    del client  # the simulated cluster ends with its client


def test_the_calls_of_aiokafka_run(kafka: str) -> None:
    """It cannot create topics in the simulated cluster, so only the arguments of that call are
    checked."""

    def producer(**options: Any) -> aiokafka.AIOKafkaProducer:
        return aiokafka.AIOKafkaProducer(**options | {"bootstrap_servers": kafka})

    names = {
        "AIOKafkaConsumer": partial(aiokafka.AIOKafkaConsumer, bootstrap_servers=kafka),
        "AIOKafkaProducer": producer,
        "NewTopic": aiokafka.admin.NewTopic,
        "TopicPartition": aiokafka.TopicPartition,
        "admin": create_autospec(aiokafka.admin.AIOKafkaAdminClient, instance=True),
    }
    run(program("aiokafka", 1), names)
    assert names["message"].value in PAYLOADS


def test_the_calls_of_confluent_kafka_run(kafka: str) -> None:
    import confluent_kafka
    import confluent_kafka.admin

    here = {"bootstrap.servers": kafka}

    class Consumer(confluent_kafka.Consumer):
        def poll(self, _: float) -> Any:
            return super().poll(60)

    names = {
        "Consumer": lambda options: Consumer(options | here),
        "NewTopic": confluent_kafka.admin.NewTopic,
        "Producer": lambda options: confluent_kafka.Producer(options | here),
        "TopicPartition": confluent_kafka.TopicPartition,
        "admin": confluent_kafka.admin.AdminClient(here),
        "report": lambda *_: None,
    }
    run(program("confluent-kafka", 1), names)
    assert names["message"].value() in PAYLOADS
