"""The arguments, the progress and the end of an engine's queries."""

import asyncio

import pytest

from aegis_cluster import Offset, StreamingEngine
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.errors import ConfigError, CorruptRecord, Misuse, QueryFailed
from aegis_cluster.query import calls, source
from aegis_cluster.testing import simulated
from tests.query.stored import StoredTopic


@pytest.fixture(scope="module", autouse=True)
def _topics(engine):
    for name in ("t", "T", "a.b"):
        engine.create_topic(name)
    engine.publish_many("t", [{"n": n} for n in range(5)])


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda engine: engine.sql(7), "give SQL as text"),
        (lambda engine: engine.sql("SELECT '\ud800'"), "UTF-8"),
        (lambda engine: engine.sql("SELECT ?", "7"), "give a list, or a dict"),
        (lambda engine: engine.sql('FROM t, "T" u'), "cannot tell the topics"),
        (lambda engine: engine.sql("FROM a.b"), 'double quotes: "a.b"'),
        (lambda engine: engine.sql("SELEC 1"), r"not valid SQL: [^W]*\.$"),
        (lambda engine: engine.to_arrow("t", [7]), "list of names"),
        (lambda engine: engine.to_arrow("t", start="latest"), "earlier start"),
    ],
)
def test_a_wrong_argument_gets_a_sentence(engine, call, words):
    with pytest.raises(Misuse, match=words):
        call(engine)


@pytest.mark.parametrize("query", ["SELECT m FROM t", "SELECT no_function(n) FROM t"])
def test_an_error_of_duckdb_is_one_line_without_the_query(engine, query):
    with pytest.raises(QueryFailed, match=r"^The query has failed\. \w+ Error: .*$") as failed:
        engine.sql(query)
    assert query not in str(failed.value)


def test_words_of_sql_may_be_in_texts(engine):
    query = "SELECT 'é offset' AS a, 'pivot' AS b, Offset FROM t WHERE offset > $n LIMIT 1 OFFSET 1"
    assert engine.sql(query, {"n": 2}).to_pylist() == [{"a": "é offset", "b": "pivot", "offset": 4}]


def test_plain_json_asks_for_no_registry_that_the_user_does_not_see(engine, monkeypatch):
    monkeypatch.delattr(source.Payloads, "load")
    assert len(engine.sql("FROM t WHERE n = 1")) == len(engine.find("t", fields={"n": 1})) == 1


def test_duckdb_installs_and_draws_nothing(engine):
    for name in ("autoinstall_known_extensions", "enable_progress_bar"):
        assert engine.sql(f"SELECT current_setting('{name}')")[0].to_pylist() == [False]


def test_a_missing_library_is_named(engine, monkeypatch):
    monkeypatch.setattr(calls, "find_spec", {"numpy": 1, "pyarrow": 1}.get)
    assert len(engine.to_arrow("t")) == 5
    with pytest.raises(ConfigError, match="need duckdb: pip install"):
        engine.sql("FROM t")
    monkeypatch.setattr(calls, "find_spec", {}.get)
    with pytest.raises(ConfigError, match="need numpy"):
        engine.to_arrow("t")


def test_progress_counts_the_offsets_that_were_asked_for(engine):
    reported = []
    table = engine.to_arrow(
        "t", ["n", "n"], start=Offset.at(2), on_progress=lambda *both: reported.append(both)
    )
    assert (table.column_names, table["n"].to_pylist(), reported) == (["n"], [2, 3, 4], [(3, 3)])


def test_an_error_of_reading_keeps_its_class():
    class Damaged(StoredTopic):
        def chunks(self, *arguments, is_counted=True):
            yield from super().chunks(*arguments)
            if is_counted:
                raise CorruptRecord("The checksum is wrong.")

    with pytest.raises(CorruptRecord):
        Damaged.of([{"n": 1}]).sql("FROM t")


def test_a_query_that_is_cancelled_while_it_waits_for_a_node_closes_its_reader(
    tmp_path, monkeypatch
):
    waits, closed, close = asyncio.Event(), [], Fetcher.close

    async def never(fetcher, _deadline):
        assert fetcher.buffer_bytes_max == source._READ_AHEAD_BYTES
        waits.set()
        await asyncio.Event().wait()

    async def test():
        async with StreamingEngine.open(tmp_path, durability="memory") as engine:
            await engine.create_topic("t")
            await engine.publish("t", {"n": 1})
            asking = asyncio.create_task(engine.to_arrow("t"))
            asking.add_done_callback(lambda _: waits.set())
            await waits.wait()
            asking.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asking
            assert len(closed) == 1

    monkeypatch.setattr(Fetcher, "next_stored", never)
    monkeypatch.setattr(Fetcher, "close", lambda fetcher: closed.append(fetcher) or close(fetcher))
    asyncio.run(test())


def test_a_simulation_learns_that_it_has_no_thread():
    async def test():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.to_arrow("t")

    with simulated(nodes=1) as world, pytest.raises(Misuse, match="need a thread"):
        world.run(test())
