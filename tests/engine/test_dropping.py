"""What the program no longer refers to is closed, as a notebook needs it, and nothing else is."""

import asyncio
import gc
import signal

import pytest

from aegis_cluster import StreamingEngine, sync
from aegis_cluster.errors import NotReady
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = pytest.mark.slow


def started(path):
    engine = sync.StreamingEngine.open(path, request_timeout=WAIT_MAX_S).start()
    engine.create_topic("t", exist_ok=True)
    return engine


def stored(path):
    with sync.StreamingEngine.open(path, request_timeout=WAIT_MAX_S) as engine:
        return [message.payload for message in engine.history("t", 100)]


@pytest.mark.parametrize("in_a_cycle", [False, True])
def test_a_dropped_engine_stores_its_messages_and_frees_its_directory(tmp_path, in_a_cycle, caplog):
    cell = {"engine": started(tmp_path)}
    cell["engine"].publish("t", 0)
    history = cell["engine"].history("t", 1)
    cell["producer"] = cell["engine"].producer()
    cell["producer"].post("t", 1)
    cell["itself"] = cell if in_a_cycle else None
    del cell
    assert stored(tmp_path) == [history[0].payload, 1]
    assert not caplog.messages


def test_a_dropped_engine_of_asyncio_frees_its_directory(tmp_path):
    async def notebook():
        for offset in range(2):
            engine = await StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S).start()
            await engine.create_topic("t", exist_ok=True)
            assert (await engine.publish("t", 0)).offset == offset
            if not offset:
                del engine
        await engine.close()

    asyncio.run(notebook())


@pytest.mark.parametrize("turns", [0, 1, 2, 5, None])
def test_a_dropped_engine_of_asyncio_stores_its_messages_whenever_its_loop_ends(
    tmp_path, caplog, turns
):
    async def program():
        engine = await StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S).start()
        await engine.create_topic("t")
        engine.producer().post("t", 1)
        del engine
        await asyncio.sleep(0)
        gc.collect()
        if turns is None:
            assert await asyncio.to_thread(stored, tmp_path) == [1]
        for _ in range(turns or 0):
            await asyncio.sleep(0)

    asyncio.run(program())
    assert stored(tmp_path) == [1]
    assert not caplog.messages


def test_an_engine_stays_open_for_its_objects_and_their_messages(tmp_path):
    channel = started(tmp_path).channel("t")
    channel.publish(0)
    job = next(channel.persistent_subscription("jobs", start="earliest").__enter__())
    del channel
    with pytest.raises(NotReady, match="another engine of this process"):
        started(tmp_path)
    job.ack()
    del job
    assert stored(tmp_path) == [0]


def test_a_dropped_subscriber_leaves_its_group_and_its_last_message_to_others(tmp_path):
    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("t")
        engine.publish_many("t", range(3))
        subscriber = engine.subscribe("t", group="g", start="earliest").__enter__()
        assert [next(subscriber).payload for _ in range(2)] == [0, 1]
        del subscriber
        gc.collect()
        wait_until(lambda: not engine.group("g").describe().members, "it has left")
        with engine.subscribe("t", group="g") as subscriber:
            assert next(subscriber).payload == 1


def break_a_loop(subscriber):
    for message in subscriber:
        if message.payload == 1:
            break


@pytest.mark.parametrize(
    "read", [break_a_loop, lambda subscriber: subscriber.poll(timeout=WAIT_MAX_S)]
)
def test_a_dropped_subscriber_leaves_its_group_however_it_has_read(tmp_path, read):
    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("t")
        engine.publish_many("t", range(3))
        read(engine.subscribe("t", group="g", start="earliest").__enter__())
        gc.collect()
        wait_until(lambda: not engine.group("g").describe().members, "it has left")


@pytest.mark.parametrize("ack_mode", ["auto", "manual"])
def test_a_cell_that_runs_again_gets_messages_or_a_warning(tmp_path, caplog, monkeypatch, ack_mode):
    monkeypatch.setattr("aegis_cluster.client.read.forgotten.IDLE_WARNING_S", 0.05)
    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("t")
        engine.publish_many("t", range(3))
        message = next(engine.subscribe("t", group="g", start="earliest", ack_mode=ack_mode))
        again = engine.subscribe("t", group="g")
        if ack_mode == "auto":
            assert again.poll(timeout=WAIT_MAX_S)[0].payload == 0
        else:
            wait_until(lambda: again.poll(timeout=0.1) or caplog.text, "it warns")
            assert "Group g: an earlier subscriber in this process" in caplog.text
            message.ack()


def test_a_processor_works_without_a_reference_until_its_directory_is_wanted(tmp_path):
    engine, seen = started(tmp_path / "log"), []
    processor = sync.StreamProcessor(engine, "copy", state_dir=tmp_path / "state")
    engine.create_topic("copies")
    processor.source("t").map(lambda value: seen.append(value) or value).sink("copies")
    processor.start()
    engine.publish("t", 1)
    inner = engine._inner
    del engine, processor
    gc.collect()
    wait_until(lambda: seen == [1], "it has the message")
    assert inner.session.is_open
    assert stored(tmp_path / "log") == [1]


def test_the_handlers_of_signals_are_as_before_after_the_end(tmp_path, monkeypatch):
    monkeypatch.setattr("aegis_cluster.host.process_end._ENDS.watchers", set())
    before = signal.getsignal(signal.SIGTERM)
    try:
        for handler in (signal.SIG_DFL, print):
            signal.signal(signal.SIGTERM, handler)
            with sync.StreamingEngine.open(tmp_path):
                assert (signal.getsignal(signal.SIGTERM) is handler) is (handler is print)
            assert signal.getsignal(signal.SIGTERM) is handler
    finally:
        signal.signal(signal.SIGTERM, before)
