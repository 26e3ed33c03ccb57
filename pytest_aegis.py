"""Fixtures that give a test its own brokers. pytest finds them once the package is installed.

    @pytest.mark.kafka_broker_options(partitions=1)
    def test_mine(kafka):
        producer = Producer({"bootstrap.servers": kafka.bootstrap_servers})

pytest imports this module in every run, so it is outside the package, and imports nothing of it
before a test asks. PYTEST_DONT_REWRITE
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from aegis_cluster.testing.kafka_broker import KafkaBroker
    from aegis_cluster.testing.kafka_cluster import KafkaCluster
    from aegis_cluster.testing.sandbox.sandbox import Sandbox


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "kafka_broker_options(**options): see the fixture kafka")


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """pytest rewrites the assertions of every package that is installed with a plugin, instead of
    using its bytecode. This hook runs before any `conftest.py`; no public call undoes the mark."""
    getattr(pluginmanager.rewrite_hook, "_must_rewrite", set()).discard("aegis_cluster")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Load libraries before another fixture freezes time: C modules need the real `datetime`."""
    if {"aegis", "kafka_broker_options"}.intersection(getattr(item, "fixturenames", ())):
        importlib.import_module("aegis_cluster.testing.kafka_broker")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start `aegis` before the other fixtures that a test names, which may start the application.
    Those with a wider scope or `autouse` keep their place."""
    for item in items:
        info, names = getattr(item, "_fixtureinfo", None), getattr(item, "fixturenames", [])
        if info is not None and "aegis" in names:
            first = next(name for name in names if name == "aegis" or _is_named(item, name))
            if first != "aegis":
                names.remove("aegis")
                names.insert(names.index(first), "aegis")


def _is_named(item: Any, name: str) -> bool:
    """Whether a test has asked for this fixture, which lasts as long as the test."""
    definitions = item._fixtureinfo.name2fixturedefs.get(name)
    marks = item.iter_markers("usefixtures")
    is_asked = name in item._fixtureinfo.argnames or any(name in mark.args for mark in marks)
    return is_asked and bool(definitions) and definitions[-1].scope == "function"


def _running(name: str, request: pytest.FixtureRequest) -> Iterator[Any]:
    """Run the function `name` of the module of that name. Closer options win: those of the fixture
    `kafka_broker_options`, of the module's marks, of the test's, and of its parameter."""
    options = dict(request.getfixturevalue("kafka_broker_options"))
    for mark in reversed(list(request.node.iter_markers("kafka_broker_options"))):
        options |= mark.kwargs
    if isinstance(parameter := getattr(request, "param", None), dict):
        options |= parameter
    directory = request.getfixturevalue("tmp_path_factory").getbasetemp()
    run = getattr(importlib.import_module(f"aegis_cluster.testing.{name}"), name)
    with run(directory=directory, **options) as running:
        yield running


@pytest.fixture
def aegis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sandbox]:
    """An empty broker that `connect()` finds, with `run_until_idle()` and `advance("30d")`."""
    from aegis_cluster.testing.sandbox.sandbox import Sandbox

    with Sandbox(directory=tmp_path_factory.getbasetemp()) as sandbox:
        yield sandbox


@pytest.fixture(scope="session")
def kafka_broker_options() -> dict[str, Any]:
    """The options of all brokers. Define this fixture in `conftest.py` to change them."""
    return {}


@pytest.fixture
def kafka(request: pytest.FixtureRequest, kafka_broker_options: object) -> Iterator[KafkaBroker]:
    """A Kafka broker without topics, groups and transactions, at `kafka.bootstrap_servers`."""
    yield from _running("kafka_broker", request)


@pytest.fixture(scope="module")
def kafka_module(
    request: pytest.FixtureRequest, kafka_broker_options: object
) -> Iterator[KafkaBroker]:
    """The same as `kafka`, but one broker for all tests of a module."""
    yield from _running("kafka_broker", request)


@pytest.fixture(scope="session")
def kafka_session(
    request: pytest.FixtureRequest, kafka_broker_options: object
) -> Iterator[KafkaBroker]:
    """The same as `kafka`, but one broker for all tests."""
    yield from _running("kafka_broker", request)


@pytest.fixture
def kafka_cluster(
    request: pytest.FixtureRequest, kafka_broker_options: object
) -> Iterator[KafkaCluster]:
    """Three Kafka brokers, which the test can kill, pause and start again."""
    yield from _running("kafka_cluster", request)
