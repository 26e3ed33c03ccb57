"""The rows for calls that take objects.

- "value": `case(form, value, then)` hands a dict over, and returns what was stored or sent.
- "values": the same for an iterable of dicts.
- "setting": `case(form, give)` passes lists and dicts as `give(value)`, and returns their effect.
  `give.spoil` empties them.
- "received": `case(form, spoil)` changes what one reader has got, and returns what the next gets.

`then` and `give.spoil` run right after the call.
"""

import inspect
import sqlite3
from contextlib import ExitStack, closing

import pytest

from aegis_cluster import Checkpoint, EventFilter, KafkaHeaders, Message, Schedule, TaskQueue
from aegis_cluster.cdc import (
    CDCConfig,
    DebeziumConfig,
    MySQLSource,
    OutboxConfig,
    PostgresSource,
    SQLiteSource,
)
from aegis_cluster.errors import LockLost, WrongExpectedVersion
from aegis_cluster.event import AggregateRoot, Event, Outgoing, Position, StateProjection
from aegis_cluster.stream import StreamProcessor, TableSink
from aegis_cluster.testing import TopologyTestDriver
from tests.user_code.table import row

ORDER = {"id": 1, "items": ["tea"], "address": {"lines": ["High Street"]}}


class Cart(AggregateRoot):
    """Keeps the data of its first event, and changes it at every later one."""

    def __init__(self):
        self.order = None

    def apply(self, event):
        if event.event_type == "Created":
            self.order = event.data
        else:
            self.order["items"].append("milk")


def data_in(form, store, stream="cart"):
    return [event.data for event in form.call(store.load, stream)]


def transaction(form, stack):
    producer = form.enter(form.engine.producer(transactional_id=form.name()))
    return form.enter(producer.transaction(), stack)


def first_job(form, topic):
    jobs = form.enter(form.engine.persistent_subscription(topic, "jobs"))
    return jobs, form.poll(jobs, 1)[0]


def shop(form, **options):
    """Capture a table with one row."""
    path = form.path()
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT, city TEXT)")
        db.execute("INSERT INTO users VALUES (1, 'Ann', 'Rome')")
    return form.CDCEngine(form.engine, SQLiteSource(path, name=form.name()), **options)


# ---- one value


@row("value", "StreamingEngine.publish")
def publish(form, value, then):
    form.call(form.engine.publish, topic := form.topic(), value, then=then)
    return form.payloads(topic)[0]


@row("value", "StreamingEngine.publish")
def publish_message(form, value, then):
    form.call(form.engine.publish, topic := form.topic(), message=Message("k", value), then=then)
    return form.payloads(topic)[0]


@row("value", "StreamingEngine.publish_to_many")
def publish_to_many(form, value, then):
    form.call(form.engine.publish_to_many, [form.topic(), topic := form.topic()], value, then=then)
    return form.payloads(topic)[0]


@row("value", "Channel.publish")
def publish_to_channel(form, value, then):
    form.call(form.engine.channel(topic := form.topic()).publish, value, then=then)
    return form.payloads(topic)[0]


@row("value", "StreamingEngine.enqueue")
def enqueue(form, value, then):
    form.call(form.engine.enqueue, topic := form.topic(), value, then=then)
    return form.payloads(topic)[0]


@row("value", "Channel.enqueue")
def enqueue_with_id(form, value, then):
    channel = form.engine.channel(topic := form.topic())
    form.call(channel.enqueue, value, id="named", then=then)
    return first_job(form, topic)[1].payload


@row("value", "Transaction.enqueue")
def enqueue_in_transaction(form, value, then):
    topic = form.topic()
    with ExitStack() as block:
        task = form.call(transaction(form, block).enqueue, topic, value, then=then)
    return form.call(task.status).payload


@row("value", "TaskFunction.enqueue")
def enqueue_call(form, value, then):
    function = TaskQueue(topic := form.topic(), engine=form.engine).task(lambda value: None)
    is_async = inspect.iscoroutinefunction(form.engine.enqueue)
    form.call(function.enqueue if is_async else function.enqueue_blocking, value, then=then)
    return form.payloads(topic)[0]["value"]


def sent_by(call, *, is_transaction):
    def case(form, value, then):
        topic = form.topic()
        with ExitStack() as block:
            if is_transaction:
                sender = transaction(form, block)
            else:
                sender = form.enter(form.engine.producer(), block)
            form.call(getattr(sender, call), topic, value, then=then)
        return form.payloads(topic)[0]

    return case


row("value", "Producer.send")(sent_by("send", is_transaction=False))
row("value", "Producer.post")(sent_by("post", is_transaction=False))
row("value", "Transaction.send")(sent_by("send", is_transaction=True))
row("value", "Transaction.post")(sent_by("post", is_transaction=True))


@row("value", "LeasedMessage.ack")
def result(form, value, then):
    task = form.call(form.engine.enqueue, topic := form.topic())
    form.call(first_job(form, topic)[1].ack, result=value, then=then)
    return form.call(task.result)


@row("value", "Task.signal")
def signal(form, value, then):
    task = form.call(form.engine.enqueue, form.topic())
    form.call(task.signal, "go", value, then=then)
    return form.call(task.steps)[0].value


@row("value", "TaskHandle.signal")
def signal_by_handle(form, value, then):
    function = TaskQueue(form.topic(), engine=form.engine).task(lambda: None)
    is_async = inspect.iscoroutinefunction(form.engine.enqueue)
    handle = form.call(function.enqueue if is_async else function.enqueue_blocking)
    form.call(handle.signal, "go", value, then=then)
    return form.call(handle.steps)[0].value


@row("value", "LeasedMessage.progress")
def progress(form, value, then):
    task = form.call(form.engine.enqueue, topic := form.topic())
    form.call(first_job(form, topic)[1].progress, value, then=then)
    return form.call(task.status).progress


@row("value", "Schedule Scheduler")
def schedule(form, value, then):
    ticks = Schedule(topic := form.topic(), "tick", value, every="100ms")
    then()
    reader = form.enter(form.engine.subscribe(topic, start="earliest"))
    form.enter(form.Scheduler(form.engine, ticks))
    return form.poll(reader, 1)[0].payload


@row("value", "EventStore.append")
def append(form, value, then):
    form.call((store := form.store()).append, "cart", Event("Created", value), then=then)
    return data_in(form, store)[0]


@row("value", "EventStore.append")
def append_metadata(form, value, then):
    form.call((store := form.store()).append, "cart", [Event("Created", {}, value)], then=then)
    return form.call(store.load, "cart")[0].metadata


@row("value", "EventStore.append_many")
def append_and_publish(form, value, then):
    events = {"cart": Event("Created")}
    outgoing = Outgoing(topic := form.topic(), value)
    form.call(form.store().append_many, events, publish=outgoing, then=then)
    return form.payloads(topic)[0]


@row("value", "AggregateRoot.record EventStore.save")
def record(form, value, then):
    cart = Cart()
    cart.record(Event("Created", value))
    cart.record(Event("ItemAdded"))
    then()
    form.call((store := form.store()).save, "cart", cart)
    assert cart.order == form.call(store.load_aggregate, Cart, "cart").order
    return data_in(form, store)[0]


@row("value", "EventStore.save")
def save_and_publish(form, value, then):
    cart = Cart()
    cart.record(Event("Created"))
    outgoing = [Outgoing(topic := form.topic(), value)]
    form.call(form.store().save, "cart", cart, publish=outgoing, then=then)
    return form.payloads(topic)[0]


@row("value", "EventStore.save_many")
def save_many_and_publish(form, value, then):
    cart = Cart()
    cart.record(Event("Created"))
    outgoing = [Outgoing(topic := form.topic(), value)]
    form.call(form.store().save_many, {"cart": cart}, publish=outgoing, then=then)
    return form.payloads(topic)[0]


@row("value", "AggregateRoot.restore EventStore.snapshot")
def restore(form, value, then):
    form.call((store := form.store()).append, "cart", Event("Created"))
    cart = Cart()
    cart.restore({"order": value})
    then()
    cart.version = 0
    form.call(store.snapshot, "cart", cart)
    return form.call(store.load_aggregate, Cart, "cart").order


@row("value", "AggregateRoot.from_events AggregateRoot.replay")
def replay(form, value, then):
    events = [Event("Created", value), Event("ItemAdded")]
    Cart.from_events(events)
    cart = Cart().replay(events[:1])
    then()
    return cart.order


@row("value", "TopologyTestDriver.pipe")
def pipe(form, value, then):
    driver = TopologyTestDriver(StreamProcessor(None, "app").source("in").sink("out"))
    driver.pipe("in", value)
    then()
    return driver.read("out")[0].payload


# ---- many values


@row("values", "StreamingEngine.publish_many")
def publish_many(form, values, then):
    form.call(form.engine.publish_many, topic := form.topic(), values, then=then)
    return form.payloads(topic)


@row("values", "StreamingEngine.publish_many")
def publish_many_with_keys(form, values, then):
    form.call(form.engine.publish_many, topic := form.topic(), values, ["a", "b", "c"], then=then)
    return form.payloads(topic)


@row("values", "Channel.publish_many")
def publish_many_to_typed_channel(form, values, then):
    channel = form.engine.channel(topic := form.topic(), type=dict)
    form.call(channel.publish_many, values, then=then)
    return form.payloads(topic)


@row("values", "StreamingEngine.enqueue_many")
def enqueue_many(form, values, then):
    form.call(form.engine.enqueue_many, topic := form.topic(), values, then=then)
    return form.payloads(topic)


@row("values", "Channel.enqueue_many")
def enqueue_many_to_channel(form, values, then):
    channel = form.engine.channel(topic := form.topic())
    form.call(channel.enqueue_many, values, keys=iter("abc"), then=then)
    return form.payloads(topic)


def wrapped(wrap, values):
    """Wrap a list now, and an iterator as it yields."""
    return list(map(wrap, values)) if isinstance(values, list) else map(wrap, values)


@row("values", "Transaction.send_many")
def send_many(form, values, then):
    topic = form.topic()
    messages = wrapped(lambda value: Message(payload=value), values)
    with ExitStack() as block:
        form.call(transaction(form, block).send_many, topic, messages, then=then)
    return form.payloads(topic)


@row("values", "EventStore.append EventStore.append_many")
def append_many(form, values, then):
    events = wrapped(lambda value: Event("Created", value), values)
    form.call((store := form.store()).append_many, {"cart": events}, then=then)
    return data_in(form, store)


@row("values", "EventStore.append")
def append_and_publish_many(form, values, then):
    topic = form.topic()
    outgoing = wrapped(lambda value: Outgoing(topic, value), values)
    form.call(form.store().append, "cart", Event("Created"), publish=outgoing, then=then)
    return form.payloads(topic)


@row("values", "TopologyTestDriver.pipe_many")
def pipe_many(form, values, then):
    driver = TopologyTestDriver(StreamProcessor(None, "app").source("in").sink("out"))
    driver.pipe_many("in", wrapped(lambda value: Message(payload=value), values))
    then()
    return [message.payload for message in driver.read("out")]


# ---- settings


@row("setting", "StreamingEngine.publish KafkaHeaders", effect=[{"a": "b"}] * 3)
def headers(form, give):
    topic = form.topic()
    form.call(form.engine.publish, topic, 1, headers=give({"a": "b"}), then=give.spoil)
    form.call(form.engine.publish, topic, Message("k", 1, give({"a": "b"})), then=give.spoil)
    pairs = KafkaHeaders(give([("a", b"b")]))
    give.spoil()
    form.call(form.engine.publish, topic, 1, headers=pairs)
    return [message.headers for message in form.messages(topic)]


@row("setting", "StreamingEngine.publish_many", effect=[("a", 1), ("b", 2)])
def keys(form, give):
    topic = form.topic()
    form.call(form.engine.publish_many, topic, give([1, 2]), give(["a", "b"]), then=give.spoil)
    return [(message.key, message.payload) for message in form.messages(topic)]


@row("setting", "StreamingEngine.find Channel.find", effect=[{"id": 2}])
def find(form, give):
    channel = form.engine.channel(form.topic({"id": 1}, {"id": 2}))
    found = form.call(channel.find, fields=give({"id": 2}), then=give.spoil)
    return [message.payload for message in found]


@row("setting", "StreamingEngine.sql", effect=[{"id": 7}])
def sql(form, give):
    return form.call(form.engine.sql, "SELECT ? AS id", give([7]), then=give.spoil).to_pylist()


@row("setting", "StreamingEngine.to_arrow Channel.to_arrow", effect=[{"id": 1}])
def to_arrow(form, give):
    channel = form.engine.channel(form.topic({"id": 1, "more": 2}))
    return form.call(channel.to_arrow, give(["id"]), then=give.spoil).to_pylist()


@row("setting", "StreamingEngine.healthy", effect=False)
def healthy(form, give):
    return form.call(form.engine.healthy, topics=give(["missing"]), then=give.spoil).ok


@row("setting", "StreamingEngine.subscribe Channel.subscribe EventFilter", effect=2)
def subscribe(form, give):
    topic = form.topic(1)
    form.call(form.engine.publish, topic, 2, key="b", headers={"a": "b"})
    chosen = EventFilter(keys=give({"b"}), headers=give({"a": "b"}))
    reader = form.engine.subscribe(give([topic]), start="earliest", filter=chosen)
    give.spoil()
    return form.poll(form.enter(reader), 1)[0].payload


@row("setting", "Checkpoint Checkpoint.of Position.of", effect=[{0: 1}] * 3)
def checkpoints(form, give):
    first = Checkpoint.of(give({0: 1}))
    second = Checkpoint(give(dict(first.points)))
    position = Position.of(give({0: 1}))
    give.spoil()
    return [first.offsets, second.offsets, dict(position.offsets)]


@row("setting", "StreamingEngine.check_checkpoint", effect=True)
def check_checkpoint(form, give):
    status = form.call(form.engine.check_checkpoint, form.topic(1), give({0: 9}), then=give.spoil)
    return bool(status.reason)


@row("setting", "Subscriber.seek_checkpoint", effect=2)
def seek_checkpoint(form, give):
    reader = form.enter(form.engine.subscribe(form.topic(1, 2, 3), start="earliest"))
    form.call(reader.seek_checkpoint, give({0: 1}), then=give.spoil)
    return form.poll(reader, 1)[0].payload


@row("setting", "ConsumerGroup.reset", effect=[2])
def reset(form, give):
    topic = form.topic(1, 2)
    with ExitStack() as block:
        reader = form.engine.subscribe(topic, group=(name := form.name()), start="earliest")
        form.poll(form.enter(reader, block), 1)
    group = form.engine.group(name)
    form.call(group.reset, "latest", topics=give([topic]), then=give.spoil)
    return list(form.call(group.describe).positions.values())


def settled_by(call, source):
    """The lock of a message ends when it is settled, and `extend` then fails for it."""

    def case(form, give):
        jobs, job = source(form)
        if call == "extend":
            form.call(job.ack)
        else:
            delay = [60] if call == "postpone" else []
            form.call(getattr(jobs, call), give([job]), *delay, then=give.spoil)
        with pytest.raises(LockLost):
            form.call(jobs.extend, give([job]), then=give.spoil)

    return case


def a_job(form):
    return first_job(form, form.topic(1))


def an_event(form):
    form.call((store := form.store()).append, "cart", Event("Created"))
    events = form.enter(store.persistent_subscription("events"))
    return events, form.poll(events, 1)[0]


for call in ("ack", "nack", "park", "extend"):
    row("setting", f"PersistentSubscription.{call}", effect=None)(settled_by(call, a_job))
    row("setting", f"EventConsumer.{call}", effect=None)(settled_by(call, an_event))
row("setting", "PersistentSubscription.postpone", effect=None)(settled_by("postpone", a_job))


@row("setting", "PersistentSubscription.replay_parked", effect=[])
def replay_parked(form, give):
    jobs, job = a_job(form)
    form.call(job.park)
    form.call(jobs.replay_parked, give(form.call(jobs.parked)), then=give.spoil)
    return form.call(jobs.parked)


@row("setting", "PersistentSubscription.dismiss_parked", effect=[])
def dismiss_parked(form, give):
    jobs, job = a_job(form)
    form.call(job.park)
    form.call(jobs.dismiss_parked, give(form.call(jobs.parked)), then=give.spoil)
    return form.call(jobs.parked)


@row("setting", "EventStore.subscribe EventStore.persistent_subscription", effect=["B", "B"])
def event_types(form, give):
    form.call((store := form.store()).append, "cart", [Event("A"), Event("B")])
    readers = [
        store.subscribe(event_types=give(["B"])),
        store.persistent_subscription("events", event_types=give(["B"])),
    ]
    give.spoil()
    return [form.poll(form.enter(reader), 1)[0].event_type for reader in readers]


@row("setting", "EventStore.append_many", effect=None)
def expected_versions(form, give):
    events = give({"cart": give([Event("A")])})
    with pytest.raises(WrongExpectedVersion):
        form.call(form.store().append_many, events, give({"cart": 5}), then=give.spoil)


class Orders(StateProjection):
    name = "orders"

    def fold(self, state, event):
        return event.data


def projected(form, projection, *events, **options):
    form.call((store := form.store()).append, "cart", events)
    runner = form.enter(form.ProjectionRunner(store, projection, form.path(), **options))
    form.call(runner.catch_up)
    return runner


@row("setting", "ProjectionRunner.live", effect=[(7,)])
def live(form, give):
    rows = projected(form, Orders(), Event("A")).live("SELECT ?", give([7]))
    give.spoil()
    return form.next(rows)


@row("setting", "CDCEngine CDCEngine.subscribe CDCConfig", effect={"id": 1, "name": "*"})
def capture(form, give):
    masked = CDCConfig(masks=give({"name": "*"}))
    cdc = shop(form, tables=give({"users": masked}))
    config = CDCConfig(columns=give(["id", "name"]))
    give.spoil()
    changes = form.enter(cdc).subscribe(give(["users"]), config)
    give.spoil()
    return form.next(form.enter(changes)).new_row


@row("setting", "CDCEngine.apply_to", effect=[(1,)])
def apply_to(form, give):
    cdc = form.enter(shop(form))
    form.next(form.enter(cdc.subscribe("users")))
    with closing(sqlite3.connect(path := form.path())) as db:
        db.execute("CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT, city TEXT)")
        mirror = cdc.apply_to(path, give(["users"]))
        give.spoil()
        form.call(form.enter(mirror).caught_up)
        return db.execute("SELECT id FROM users").fetchall()


def texts_in(value, depth=4):
    """Return the texts that an object has kept."""
    if isinstance(value, str):
        return {value}
    if isinstance(value, dict):
        parts = [*value, *value.values()]
    elif isinstance(value, list | tuple | set | frozenset):
        parts = value
    else:
        names = (*getattr(value, "__dict__", ()), *getattr(value, "__slots__", ()))
        parts = [getattr(value, name, None) for name in names]
    return {text for part in parts for text in texts_in(part, depth - 1)} if depth else set()


KEPT_NAMES = {
    "SQLiteSource": lambda names: SQLiteSource("shop.db", tables=names),
    "PostgresSource": lambda names: PostgresSource("postgresql://db.invalid/shop", tables=names),
    "MySQLSource": lambda names: MySQLSource("mysql://ann@db.invalid/shop", databases=names),
    "OutboxConfig CDCEngine.outbox": lambda names: OutboxConfig(headers=names),
    "DebeziumConfig": lambda names: DebeziumConfig(skip=names),
    "TableSink Table.sink": lambda names: TableSink("shop.db", "totals", key=names),
}
for calls, create in KEPT_NAMES.items():

    @row("setting", calls, effect=True)
    def kept_names(form, give, create=create):
        created = create(give(["0-1"]))
        give.spoil()
        return "0-1" in texts_in(created)


@row("setting", "TableSink", effect={"total": "real"})
def column_types(form, give):
    sink = TableSink("shop.db", "totals", columns=give({"total": "real"}))
    give.spoil()
    return sink.columns


@row("setting", "StreamProcessor.sql", effect=True)
def view(form, give):
    app = StreamProcessor(None, "app")
    table = app.sql("SELECT id FROM t", name="v", key=give(["id"]), types=give({"t.id": "INT"}))
    give.spoil()
    return table.key_names == ("id",) and "INT" in texts_in(app.topology.views[0].spec.types)


@row("setting", "Running.query Running.range", effect=[{"t": 5}, {"t": {}}])
def state_queries(form, give):
    app = form.StreamProcessor(form.engine, form.name())
    app.source(form.topic(5)).key_by(lambda _: ["a", 1]).to_table(name="t")
    running = form.enter(form.call(app.start))
    while not form.call(running.query, ["a", 1]):
        pass
    return [
        form.call(running.query, give(["a", 1]), then=give.spoil),
        form.call(running.range, give(["b"]), then=give.spoil),
    ]


# ---- what a reader has got


@row("received", "Subscriber.nack")
def redelivery(form, spoil):
    reader = form.enter(form.engine.subscribe(form.topic(ORDER), start="earliest"))
    (message,) = form.poll(reader, 1)
    spoil(message.payload)
    form.call(message.nack)
    return form.poll(reader, 1)[0].payload


@row("received", "StreamingEngine.subscribe")
def two_subscribers(form, spoil):
    topic = form.topic(ORDER)
    readers = [form.enter(form.engine.subscribe(topic, start="earliest")) for _ in "12"]
    spoil(form.poll(readers[0], 1)[0].payload)
    spoil(form.payloads(topic)[0])
    return form.poll(readers[1], 1)[0].payload


@row("received", "StreamingEngine.subscribe")
def batch(form, spoil):
    reader = form.enter(form.engine.subscribe(form.topic(b"tea"), start="earliest"))
    batch = form.call(reader.poll_batch)
    spoil([batch.values, batch.offsets, batch.timestamps, batch.keys])
    assert [record[3] for record in batch.columns.records()] == [b"tea"]
    return ORDER


@row("received", "PersistentSubscription.nack")
def second_attempt(form, spoil):
    jobs, job = first_job(form, form.topic(ORDER))
    spoil(job.payload)
    form.call(job.nack)
    return form.poll(jobs, 1)[0].payload


@row("received", "PersistentSubscription.nack")
def dead_letter(form, spoil):
    dead = form.topic()
    reader = form.enter(form.engine.subscribe(dead, start="earliest"))
    jobs = form.engine.persistent_subscription(form.topic(ORDER), "jobs", dead_letter=dead)
    (job,) = form.poll(form.enter(jobs), 1)
    spoil(job.payload)
    form.call(job.nack, retry=False)
    return form.poll(reader, 1)[0].payload


@row("received", "LeasedMessage.ack")
def task_result(form, spoil):
    task = form.call(form.engine.enqueue, topic := form.topic())
    form.call(first_job(form, topic)[1].ack, result=ORDER)
    spoil(form.call(task.result))
    return form.call(task.result)


@row("received", "EventConsumer.nack")
def second_delivery_of_an_event(form, spoil):
    form.call((store := form.store()).append, "cart", Event("Created", ORDER))
    events = form.enter(store.persistent_subscription("events"))
    (event,) = form.poll(events, 1)
    spoil(event.data)
    form.call(event.nack)
    return form.poll(events, 1)[0].data


@row("received", "EventStore.load_aggregate")
def loaded_aggregate(form, spoil):
    store = form.store(snapshot_every=1)
    (cart := Cart()).record(Event("Created", ORDER))
    form.call(store.save, "cart", cart)
    spoil(cart.order)
    spoil(form.call(store.load_aggregate, Cart, "cart").order)
    return form.call(store.load_aggregate, Cart, "cart").order


@row("received", "ProjectionRunner Projection.apply")
def repeated_transaction(form, spoil):
    class Spoiling(Orders):
        def apply(self, event, db):
            assert event.event_type == "Created"
            super().apply(event, db)
            spoil(event.data)

    events = Event("Created", ORDER), Event("Failing")
    runner = projected(form, Spoiling(), *events, on_error="skip")
    spoil(form.call(runner.state, "cart"))
    return form.call(runner.state, "cart")


@row("received", "Stream.peek Stream.sink")
def two_branches(form, spoil):
    app = StreamProcessor(None, "app")
    orders = app.source("in")
    orders.sink("out")
    orders.peek(spoil).sink(spoil)
    orders.to_table(name="orders").changes.sink(spoil)
    driver = TopologyTestDriver(app)
    driver.pipe("in", ORDER, key="k")
    spoil(driver.query("k")["orders"])
    assert driver.read("out")[0].payload == ORDER
    return driver.query("k")["orders"]


@row("received", "Stream.map")
def shared_default(form, spoil):
    app = StreamProcessor(None, "app")
    default = {**ORDER, "items": ["tea"], "address": {"lines": ["High Street"]}}
    app.source("in").map(lambda _: {"order": default}).sink(lambda value: spoil(value["order"]))
    TopologyTestDriver(app).pipe("in", 1)
    return default


@row("received", "CDCEngine.subscribe")
def two_readers_of_changes(form, spoil):
    cdc = form.enter(shop(form))
    spoil(form.next(form.enter(cdc.subscribe("users"))).new_row)
    assert form.next(form.enter(cdc.subscribe("users"))).new_row["name"] == "Ann"
    return ORDER
