"""Frameworks that are built on Kafka count real flights."""

from __future__ import annotations

import csv
import gzip
import json
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.kafka.clients.programs import run
from tests.kafka.compacted import compacted_topic
from tests.kafka.pipelines.flink import JARS
from tests.needs import needs

pytestmark = [pytest.mark.processes, pytest.mark.slow]

HERE = Path(__file__).parent
FRAMEWORKS = Path(sys.prefix, "frameworks", "bin", "python")


@pytest.fixture(scope="module")
def lines() -> list[str]:
    """A header and 2,000 flights."""
    with gzip.open(HERE.parents[1] / "data" / "flights-sample.csv.gz", "rt") as sample:
        return sample.read().splitlines()[:2_001]


def late_by_carrier(lines) -> Counter:
    rows = csv.DictReader(lines)
    return Counter(
        r["carrier"] for r in rows if r["dep_delay"].isdigit() and int(r["dep_delay"]) > 15
    )


@needs("release", "FastStream and Quix Streams", FRAMEWORKS.exists)
@pytest.mark.parametrize("program", ["with_faststream.py", "with_quix.py"])
def test_a_framework_of_python_counts_late_flights(kafka, lines, tmp_path, program):
    (tmp_path / "flights.csv").write_text("\n".join(lines))
    said = run(FRAMEWORKS, HERE / program, kafka.bootstrap_servers, "flights.csv", cwd=tmp_path)
    assert json.loads(said) == late_by_carrier(lines)


@pytest.fixture(scope="module")
def table(kafka_module):
    return compacted_topic(kafka_module.bootstrap_servers, "table")


@needs("release", "FastStream and Quix Streams", FRAMEWORKS.exists)
@pytest.mark.parametrize("framework", ["faststream", "quix"])
def test_a_framework_of_python_reads_a_compacted_topic(kafka_module, table, tmp_path, framework):
    arguments = (framework, kafka_module.bootstrap_servers, "table", str(len(table)))
    assert json.loads(run(FRAMEWORKS, HERE / "with_table.py", *arguments, cwd=tmp_path)) == table


@needs("release", "Flink", JARS.exists)
def test_flink_reads_a_compacted_topic_to_its_end(kafka_module, table):
    java = ("java", "-XX:TieredStopAtLevel=1", "-cp", f"{JARS}/*", HERE / "ReadTable.java")
    said = run(*java, kafka_module.bootstrap_servers, "table")
    assert sorted(said.split()) == sorted(table.values())


@needs("release", "Flink", JARS.exists)
def test_flink_counts_each_late_flight_once_although_its_job_fails(kafka, lines, tmp_path):
    for topic in ("flights", "totals"):
        kafka.engine.create_topic(topic, partitions=3)
    kafka.engine.publish_many("flights", lines[1:])
    run("javac", "-proc:none", "-cp", f"{JARS}/*", "-d", tmp_path, HERE / "LateFlights.java")
    java = ("java", "-XX:TieredStopAtLevel=1", "-cp", f"{JARS}/*:{tmp_path}")
    run(*java, "LateFlights", kafka.bootstrap_servers)
    totals = [message.payload.decode() for message in kafka.engine.history("totals", 10_000)]
    counts = late_by_carrier(lines).items()
    assert sorted(totals) == sorted(f"{name} {n + 1}" for name, all_ in counts for n in range(all_))
