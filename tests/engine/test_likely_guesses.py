"""What a new user is likely to write works, or its error names the right way."""

import logging
import sys
from pathlib import Path

import pytest

import aegis_cluster
from aegis_cluster import Misuse, ResultTimeout, TaskQueue
from aegis_cluster.cdc.configuration import source_at
from aegis_cluster.cli.app import run
from aegis_cluster.cli.loading import load_variable
from aegis_cluster.client.tasks import absent_workers
from aegis_cluster.databases.address import Address
from aegis_cluster.stream import StreamProcessor
from aegis_cluster.sync import Background, MaterializedView, StreamingEngine
from tests.waiting import wait_until


@pytest.fixture
def engine(tmp_path):
    engine = StreamingEngine.connect(tmp_path / "log")
    yield engine
    engine.close()


def test_a_blocking_engine_opens_at_its_first_use_and_stays_closed(engine):
    engine.create_topic("orders")
    with engine:
        assert engine.list_topics() == ["orders"]
    with pytest.raises(Misuse, match="was closed"):
        engine.list_topics()


def test_the_engine_of_asyncio_names_the_blocking_one(tmp_path):
    engine = aegis_cluster.StreamingEngine.connect(tmp_path)
    with pytest.raises(Misuse, match=r"aegis_cluster\.sync"), engine:
        pass


def test_names_of_other_products_get_ours():
    tasks = TaskQueue("sums")
    with pytest.raises(AttributeError, match="use enqueue"):
        _ = tasks.task(name="length")(lambda text: text).delay
    with pytest.raises(Misuse, match="did you mean max_deliveries"):
        tasks.task(retries=3)(lambda: None)
    with pytest.raises(AttributeError, match=r"use aggregate\(Count\(\)\)"):
        _ = StreamProcessor("counts").source("orders").count


def test_a_result_says_when_no_worker_runs(engine, monkeypatch, caplog):
    monkeypatch.setattr(absent_workers, "PATIENCE_S", 0)
    monkeypatch.setattr(absent_workers, "ASK_S", 60)
    monkeypatch.setattr("aegis_cluster.client.tasks.task.SEARCH_S", 60)
    tasks = TaskQueue("sums", engine=engine)

    @tasks.task
    def double(n: int) -> int:
        return 2 * n

    handle = double.enqueue_blocking(2)
    with caplog.at_level(logging.WARNING):
        with pytest.raises(ResultTimeout, match="No worker runs the tasks of sums"):
            handle.result(0.05)
        wait_until(lambda: "No worker runs" in caplog.text, "the warning is logged")
    with Background(engine, tasks):
        assert handle.result() == 4
        with pytest.raises(ResultTimeout, match=r"it was not cancelled\.$"):
            double.using(delay="1h").enqueue_blocking(1).result(0.05)


def test_a_module_stands_for_its_only_queue(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    one = "from aegis_cluster import TaskQueue\na = TaskQueue('a')\n"
    Path("one_queue.py").write_text(one)
    Path("two_queues.py").write_text(one + "b = TaskQueue('b')\n")
    assert load_variable("one_queue.py", example="", kind=TaskQueue).topic == "a"
    with pytest.raises(Exception, match="two_queues:a or two_queues:b"):
        load_variable("two_queues", example="", kind=TaskQueue)


@pytest.mark.parametrize(
    ("address", "path"),
    [
        ("sqlite:///shop.db", "shop.db"),
        ("sqlite:////var/shop.db", "/var/shop.db"),
        ("a.db", "a.db"),
    ],
)
def test_sqlite_addresses_are_those_of_sqlalchemy(address, path):
    assert Address.of(address).place == str(source_at(address)._path) == path


def test_a_view_reads_the_field_with_the_name_of_a_built_in_column(engine):
    engine.create_topic("readings")
    engine.publish_many("readings", [{"time": "noon"}, {"time": "noon"}, {"time": "dusk"}])
    app = StreamProcessor("views")
    app.sql("SELECT time, count(*) AS n FROM readings GROUP BY time", name="times")
    with Background(engine, app):
        MaterializedView(engine, "times").wait()
        rows = engine.sql("FROM times ORDER BY n").to_pylist()
    assert rows == [{"time": "dusk", "n": 1}, {"time": "noon", "n": 2}]


def test_a_missing_extra_is_named(tmp_path, monkeypatch, capsys):
    def without_library(*_):
        raise ModuleNotFoundError(name="duckdb")

    monkeypatch.setattr("aegis_cluster.cli.connection.connect", without_library)
    assert run(["topic", "list", "--bootstrap", str(tmp_path)]) == 2
    assert "sql" in capsys.readouterr().err
