"""Blocking objects work after a fork, and each end of a process stores its messages or says so."""

import signal
import subprocess
import sys

import pytest

from aegis_cluster import sync
from aegis_cluster.errors import Misuse
from aegis_cluster.event import Event
from tests.engine.endings import forked
from tests.waiting import WAIT_MAX_S

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:This process:DeprecationWarning"),
]


@pytest.fixture
def engine(cluster_address, topic):
    with sync.StreamingEngine.connect(cluster_address, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic(topic)
        yield engine


def payloads(engine, topic):
    return [message.payload for message in engine.history(topic, 1_000)]


# ---- forks


def test_writers_go_on_in_parent_child_and_grandchild(engine, topic):
    channel, store = engine.channel(topic), sync.EventStore(engine, f"{topic}.events", partitions=1)
    with engine.producer() as producer:

        def write(who):
            producer.post(topic, f"{who} posts")
            producer.flush()
            channel.publish(f"{who} publishes")
            store.append("stream", Event("Written", who))

        def child():
            write("child")
            assert forked(lambda: write("grandchild")) == 0
            producer.close()
            engine.close()
            with engine:
                assert topic in engine.list_topics()

        write("parent")
        producer.post(topic, "buffered at the fork")
        assert forked(child) == 0
        write("parent again")
    writers = ["parent", "child", "grandchild", "parent again"]
    expected = [f"{who} {does}" for who in writers for does in ("posts", "publishes")]
    assert sorted(payloads(engine, topic)) == sorted([*expected, "buffered at the fork"])
    assert [event.data for event in store.load("stream")] == writers


def test_readers_begin_again_in_the_child_and_go_on_in_the_parent(engine, topic, group):
    engine.publish_many(topic, range(2))
    waiting = engine.subscribe(topic, group=group, start="earliest")
    jobs = engine.persistent_subscription(topic, group, start="earliest")
    positions = engine.group(group)
    with engine.subscribe(topic, start="earliest") as reading:
        first = next(reading)

        def child():
            assert next(reading).payload == 0
            with waiting, jobs:
                assert next(waiting).payload == 0
                next(jobs).ack()
            assert list(positions.positions().values()) == [1]
            with pytest.raises(Misuse, match="forked"):
                first.ack()

        assert forked(child) == 0
        assert next(reading).payload == 1


def test_a_transaction_stays_with_the_parent_and_closed_objects_stay_closed(engine, topic):
    closed = engine.producer()
    closed.close()
    with engine.producer(transactional_id=topic) as producer, producer.transaction() as tx:
        tx.post(topic, "parent")

        def child():
            for sender in (tx, closed):
                with pytest.raises(Misuse, match="forked"):
                    sender.post(topic, "child")
            tx.__exit__(None, None, None)
            producer.__exit__(None, None, None)

        assert forked(child) == 0
    assert payloads(engine, topic) == ["parent"]


def test_an_application_of_eventsourcing_goes_on_in_the_child(cluster_address, suffix):
    from eventsourcing.application import Application
    from eventsourcing.domain import Aggregate

    from aegis_cluster.integrations import eventsourcing

    settings = {
        "PERSISTENCE_MODULE": eventsourcing.__name__,
        eventsourcing.BOOTSTRAP: cluster_address,
    }
    application = type(f"App{suffix}", (Application,), {})(settings)
    application.save(Aggregate())
    assert forked(lambda: application.save(Aggregate())) == 0
    assert application.recorder.max_notification_id() == 2
    application.close()


# ---- ends

PROGRAM = """
import asyncio, multiprocessing, os, signal, sys, threading
from concurrent.futures import ProcessPoolExecutor
import aegis_cluster
from aegis_cluster.host import process_end
from aegis_cluster.sync import StreamingEngine

process_end.LAST_S = 100  # for a busy machine
ADDRESS, TOPIC, END = sys.argv[1:]
kept = []

def post(producer=None):
    producer = producer or StreamingEngine.connect(ADDRESS).start().producer()
    for number in range(100):
        producer.post(TOPIC, number)
    return producer

def keep():
    kept.append(post(*kept))

def drop():
    post()

def later():
    producer = StreamingEngine.connect(ADDRESS).start().producer()
    threading.Thread(target=lambda: (threading.main_thread().join(), post(producer))).start()

async def post_and(end):
    post((await aegis_cluster.StreamingEngine.connect(ADDRESS).start()).producer())
    await asyncio.sleep(0)
    end()

async def post_and_wait(wait):
    post((await aegis_cluster.StreamingEngine.connect(ADDRESS).start()).producer(linger="1m"))
    threading.Thread(target=os.kill, args=(os.getpid(), signal.SIGTERM)).start()
    while True:
        await wait()

async def spin():
    pass

async def block():
    threading.Event().wait()

async def keep_and_terminate():
    keep()
    terminate()

def stop_loop():
    asyncio.new_event_loop().run_until_complete(post_and(int))

def terminate():
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait()

def worker(method, work):
    process = multiprocessing.get_context(method).Process(target=work)
    process.start()
    process.join()

def pool():
    with multiprocessing.get_context("fork").Pool(1) as workers:
        workers.apply(keep)

def keep_and_miss_a_signal():
    keep()
    waits = threading.Event()
    def signal_this_thread():
        waits.wait()
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
    threading.Thread(target=signal_this_thread).start()
    lock = multiprocessing.get_context("fork").Lock()
    lock.acquire()
    sys.setswitchinterval(100)  # so that the other thread runs only when this one waits
    waits.set()
    lock.acquire()

def blocked_pool():
    context = multiprocessing.get_context("fork")
    process = context.Process(target=keep_and_miss_a_signal, daemon=True)
    process.start()
    process.join()
    assert process.exitcode == -signal.SIGTERM

def executor():
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as workers:
        workers.submit(keep).result()

def inherit():
    kept.append(StreamingEngine.connect(ADDRESS).start().producer())
    worker("fork", keep)

def chain():
    keep()
    replaced = signal.signal(signal.SIGTERM, lambda *given: replaced(*given))
    signal.raise_signal(signal.SIGTERM)

if __name__ == "__main__":
    eval(END)
"""
ALL, COUNTED = list(range(100)), "100 messages that were sent are not known to be stored"


@pytest.mark.parametrize(
    ("end", "code", "said"),
    [
        ("worker('fork', drop)", 0, ""),
        ("worker('fork', later)", 0, ""),
        ("worker('forkserver', keep)", 0, ""),
        ("worker('spawn', keep)", 0, ""),
        ("pool()", 0, ""),
        ("blocked_pool()", 0, ""),
        ("executor()", 0, ""),
        ("inherit()", 0, ""),
        ("chain()", 0, ""),
        ("keep(), terminate()", -signal.SIGTERM, ""),
        ("asyncio.run(post_and(int))", 0, ""),
        ("asyncio.run(post_and(terminate))", -signal.SIGTERM, ""),
        ("asyncio.run(post_and_wait(asyncio.Event().wait))", -signal.SIGTERM, ""),
        ("asyncio.run(post_and_wait(spin))", -signal.SIGTERM, ""),
        ("asyncio.run(post_and_wait(block))", -signal.SIGTERM, ""),
        ("asyncio.run(keep_and_terminate())", -signal.SIGTERM, ""),
        ("worker('fork', stop_loop)", 0, COUNTED),
    ],
)
def test_every_end_stores_posted_messages_or_counts_them(
    engine, cluster_address, topic, tmp_path, end, code, said
):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-Wignore", tmp_path / "program.py", cluster_address, topic, end]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=3 * WAIT_MAX_S)
    assert ended.returncode == code, ended.stderr
    assert said in ended.stderr if said else not ended.stderr, ended.stderr
    assert payloads(engine, topic) == ([] if said else ALL)


LATE = """
import asyncio, sys, threading
import aegis_cluster
from aegis_cluster.sync import StreamingEngine

async def read():
    async with aegis_cluster.StreamingEngine.open(sys.argv[1]) as engine:
        print(len(await engine.history("t", 9)))

def work():
    threading.main_thread().join()
    with StreamingEngine.open(sys.argv[1]) as engine:
        engine.create_topic("t")
        engine.publish("t", 1)
        subscriber = engine.subscribe("t", group="g", start="earliest")
        subscriber.on_assigned = lambda places: print(len(places))
        with subscriber:
            next(subscriber)
    asyncio.new_event_loop().run_until_complete(read())

threading.Thread(target=work).start()
"""


def test_a_thread_that_outlives_the_main_one_opens_a_directory(tmp_path):
    command = [sys.executable, "-c", LATE, tmp_path]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=3 * WAIT_MAX_S)
    assert (ended.stdout, ended.stderr) == ("1\n1\n", "")
