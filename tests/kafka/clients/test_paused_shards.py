"""Real idempotent producers, with five requests in flight, while shards pause beside their
running gateways."""

from __future__ import annotations

import random
import time
from contextlib import ExitStack, contextmanager

import psutil
import pytest

from aegis_cluster.testing.kafka_cluster import kafka_cluster
from chaos.kafka.producers.running import NumberedProducer
from tests.kafka.clients.programs import Java
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PARTITIONS = 6
EVERYTHING = 1_000_000
PAUSES_S = (1.3, 1.6, 2.2, 2.6, 3.2)
"""Longer than a gateway's links wait for a shard."""


def processes_of(cluster):
    """The supervisors, shards and gateways, by the module that each runs."""
    below = psutil.Process(cluster._keeper._process.pid).children(recursive=True)
    return {process: " ".join(process.cmdline()) for process in below}


@contextmanager
def paused(process):
    process.suspend()
    try:
        yield
    finally:
        process.resume()


def wait_for_progress(producers):
    now = time.monotonic()
    for producer in producers:
        wait_until(
            lambda producer=producer: len(producer.acknowledged_since(now)) == PARTITIONS,
            f"all partitions acknowledge records of {producer.name}",
        )


@pytest.mark.sampled
@pytest.mark.parametrize(("brokers", "pauses"), [(3, 2), (1, 2), (3, 12), (1, 12)])
@pytest.mark.parametrize(
    "client",
    [
        pytest.param("librdkafka", marks=pytest.mark.clients),
        pytest.param("java", marks=Java.needs),
    ],
)
def test_each_record_is_stored_once_and_in_order(client, brokers, pauses, tmp_path):
    draw, options = random.Random(pauses), {"brokers": brokers, "topics": {"orders": PARTITIONS}}
    with kafka_cluster(directory=tmp_path, **options) as cluster, ExitStack() as stack:

        def start(name):
            producer = NumberedProducer(client, cluster.bootstrap_servers, "orders", name)
            return stack.enter_context(producer)

        processes = processes_of(cluster)
        shards = [process for process, command in processes.items() if "shard_main" in command]
        assert len(shards) == brokers
        producers = [start("steady")]
        wait_for_progress(producers)
        for number in range(pauses):
            with paused(shards[number % brokers]):
                if number % 4 == 1:  # its first batches meet the pause
                    producers.append(start(f"new{number}"))
                time.sleep(draw.choice(PAUSES_S))
                if brokers > 1:
                    wait_for_progress(producers)
            wait_for_progress(producers)
        for producer in producers:
            producer.finish(WAIT_MAX_S)
        stored = cluster.engine.history("orders", EVERYTHING)
        assert [what for producer in producers for what in producer.problems(stored)] == []
        assert [command for process, command in processes.items() if not is_alive(process)] == []


def is_alive(process):
    return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
