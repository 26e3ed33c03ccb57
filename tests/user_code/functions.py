"""The rows for calls that take functions.

`case(form, shape)` gives `shape(function)` to the call, lets the call work, and returns the effect.
The options of a row say what the call does with the function:

- `awaits`: True if it waits for an async function; False if it has to refuse an awaitable; None if
  it refuses `async def`, and awaits what a plain function returns.
- `result`: "value" if it keeps the result, "condition", "nothing", "outcome" if it keeps the result
  of work, or "optional" if it does without a function that fails.
"""

import inspect
import sqlite3
from contextlib import ExitStack, closing, nullcontext
from functools import partial

from aegis_cluster import EventFilter, Message, TaskFailed, TaskQueue, add_job_hook, remove_job_hook
from aegis_cluster.cdc import CDCConfig
from aegis_cluster.event import AggregateRoot, Event, Projection
from aegis_cluster.stream import (
    Aggregator,
    Avg,
    Collect,
    Count,
    DatabaseSink,
    First,
    Last,
    Max,
    Min,
    Reduce,
    StreamProcessor,
    Sum,
)
from aegis_cluster.testing import TopologyTestDriver
from tests.user_code.objects import Orders, projected, shop
from tests.user_code.table import row

NUMBERS = (1, 2, 3, 4)


def order(*numbers):
    return {"numbers": list(numbers), "nested": {"first": [numbers[0]]}}


def noting(seen):
    return lambda *arguments: seen.append(arguments)


# ---- processors, in the test driver


def step(calls, *, awaits=True, result="value"):
    """Add a row for `build(stream, shape)`, which returns a stream or a table."""

    def add(build):
        def case(_, shape):
            app = StreamProcessor(None, "app")
            seen = []
            last = build(app.source("in"), shape)
            last.sink(lambda key, value: seen.append((key, value)), with_key=True)
            driver = TopologyTestDriver(app)
            keys = "abab"
            driver.pipe_many("in", [Message(k, n) for k, n in zip(keys, NUMBERS, strict=True)])
            driver.finish()
            return seen

        row("function", calls, awaits=awaits, result=result, needs_engine=False)(case)

    return add


def window(stream):
    return stream.window("1h", grace=0)


def live(stream):
    return stream.to_table().filter(lambda _: True)


def is_even(number):
    return number % 2 == 0


def process(record, state):
    state.set_timer("1m")
    return [order(record.value)]


def on_timer(timer, _):
    return [order(timer.key)]


step("Stream.map")(lambda s, shape: s.map(shape(order)))
step("Stream.map")(lambda s, shape: s.map(shape(order), with_key=True))
step("Stream.map")(
    lambda s, shape: s.map(shape(lambda record: order(record.value)), with_record=True)
)
step("Stream.flat_map")(lambda s, shape: s.flat_map(shape(lambda n: [order(n), order(-n)])))
step("Stream.map_batches")(lambda s, shape: s.map_batches(shape(lambda ns: [*map(order, ns)])))
step("Stream.key_by")(lambda s, shape: s.key_by(shape(lambda number: [number, number])))
step("Stream.filter", result="condition")(lambda s, shape: s.filter(shape(is_even)))
step("Stream.branch", result="condition")(lambda s, shape: s.branch(shape(is_even))[0])
step("Stream.peek", result="nothing")(lambda s, shape: s.peek(shape(order)))
step("Stream.sink", result="nothing")(lambda s, shape: s.sink(shape(order)) and s)
step("Stream.process")(lambda s, shape: s.process(shape(process), on_timer=on_timer))
step("Stream.process")(lambda s, shape: s.process(process, on_timer=shape(on_timer)))
step("Stream.join")(lambda s, shape: s.join(s, shape(order), within="1h", grace=0))
step("Stream.join")(lambda s, shape: s.join(s.to_table(), shape(order), how="left"))
step("Table.join")(lambda s, shape: s.to_table().join(s.to_table(), shape(order)))
step("Table.join")(lambda s, shape: live(s).join(live(s), shape(order)))
step("Table.map")(lambda s, shape: s.to_table().map(shape(order)))
step("Table.filter", result="condition")(lambda s, shape: s.to_table().filter(shape(is_even)))
step("Table.sink", result="nothing")(lambda s, shape: live(s).sink(shape(order)) and s)
step("Table.group_by", awaits=False)(
    lambda s, shape: s.to_table().group_by(shape(lambda number: [number])).aggregate(Count())
)
step("Table.join", awaits=False)(
    lambda s, shape: live(s).join(live(s), order, on=shape(lambda _: "a"))
)
step("WindowedStream.aggregate")(lambda s, shape: window(s).aggregate(shape(lambda w: order(*w))))
step("WindowedStream.aggregate", awaits=False, result="nothing")(
    lambda s, shape: window(s).aggregate(Count(), late=shape(lambda late: late.sink("late")))
)
step("WindowedStream.reduce", awaits=False)(lambda s, shape: window(s).reduce(shape(order)))
step("Reduce Stream.aggregate", awaits=False)(lambda s, shape: s.aggregate(Reduce(shape(order))))
step("StreamProcessor.source", awaits=False)(
    lambda s, shape: without_source(s).source("in", timestamp=shape(float))
)
step("StreamProcessor.table", awaits=False)(
    lambda s, shape: without_source(s).table("in", timestamp=shape(float))
)


def without_source(stream):
    """Return the processor without the stream's source."""
    stream.processor.builder = type(stream.processor.builder)()
    return stream.processor


for kind, term in {Count: str, Sum: abs, Avg: abs, Min: lambda n: [n], Max: lambda n: [n]}.items():
    step(kind.__name__, awaits=False)(
        lambda s, shape, kind=kind, term=term: window(s).aggregate(kind(shape(term)))
    )
for kind in (First, Last, Collect):
    step(kind.__name__, awaits=False)(
        lambda s, shape, kind=kind: window(s).aggregate(kind(shape(lambda n: [n])))
    )
    step(kind.__name__, awaits=False)(
        lambda s, shape, kind=kind: window(s).aggregate(kind(order_by=shape(lambda n: [-n])))
    )
step("Count", awaits=False)(
    lambda s, shape: s.to_table().group_by(is_even).aggregate(Count(shape(str)))
)


def collecting(method, shape):
    """Return an aggregator, one of whose methods has this shape. `add` works in place."""
    methods = {
        "initial": lambda: {"numbers": []},
        "add": lambda state, number: state["numbers"].append(number) or state,
        "result": lambda state: {"all": state["numbers"]},
    }
    methods[method] = shape(methods[method])
    return type("Collect", (Aggregator,), {n: staticmethod(f) for n, f in methods.items()})()


for method in ("initial", "add", "result"):
    calls = "GroupedTable.aggregate Aggregator.add Aggregator.result"
    step(calls, awaits=False)(lambda s, shape, m=method: window(s).aggregate(collecting(m, shape)))
    step(calls, awaits=False)(
        lambda s, shape, m=method: s.aggregate({"one": collecting(m, shape), "n": Count()})
    )
    step(calls, awaits=False)(
        lambda s, shape, m=method: s.to_table().group_by(is_even).aggregate(collecting(m, shape))
    )


@row("function", "Aggregator.remove", awaits=False, result="optional", needs_engine=False)
def remove(_, shape):
    """A group whose `remove` fails is computed again."""
    aggregator = collecting("add", lambda function: function)
    aggregator.remove = shape(lambda state, old: {"numbers": [*{*state["numbers"]} - {old}]})
    app = StreamProcessor(None, "app")
    app.table("in").group_by(is_even).aggregate(aggregator).sink("out")
    driver = TopologyTestDriver(app)
    for key, number in zip("abcdab", (1, 2, 3, 4, None, None), strict=True):
        driver.pipe("in", number, key=key)
    return [message.payload for message in driver.read("out")]


@row("function", "WindowedStream.aggregate", awaits=True, result="value", needs_engine=False)
def early_results(_, shape):
    app = StreamProcessor(None, "app")
    windows = window(app.source("in", timestamp=float))
    results = shape(lambda values: order(*values))
    windows.aggregate(results, early=lambda early: early.sink("early"), every="1s")
    driver = TopologyTestDriver(app)
    driver.pipe_many("in", [Message("a", number) for number in NUMBERS])
    return [message.payload for message in driver.read("early")]


def written_by(form, connect_shape, row_shape):
    with closing(sqlite3.connect(path := form.path())) as db, ExitStack() as opened:
        db.execute("CREATE TABLE numbers (number)")
        connect = connect_shape(
            lambda: opened.enter_context(closing(sqlite3.connect(path, check_same_thread=False)))
        )
        parameters = row_shape(lambda _, number: [number])
        sink = DatabaseSink(connect, "INSERT INTO numbers VALUES (?)", parameters)
        driver = TopologyTestDriver(StreamProcessor(None, "app").source("in").sink(sink))
        driver.pipe_many("in", [Message(payload=number) for number in NUMBERS])
        return db.execute("SELECT * FROM numbers").fetchall()


row("function", "DatabaseSink", awaits=True, result="value", needs_engine=False)(
    lambda form, shape: written_by(form, lambda plain: plain, shape)
)
row("function", "DatabaseSink", awaits=False, result="value", needs_engine=False)(
    lambda form, shape: written_by(form, shape, lambda plain: plain)
)


# ---- with an engine


@row("function", "Stream.sink", awaits=True, result="nothing")
def running_sink(form, shape):
    seen = []
    app = form.StreamProcessor(form.engine, form.name())
    app.source(form.topic(*NUMBERS)).sink(shape(noting(seen)))
    form.call(form.enter(form.call(app.start)).finish)
    return seen


@row("function", "StreamProcessor.start", awaits=True, result="nothing")
def on_restore(form, shape):
    name = form.name()
    topic = form.topic(*NUMBERS)
    seen = []
    for _ in range(2):
        app = form.StreamProcessor(form.engine, name, state_dir=form.directory / form.name())
        app.source(topic).aggregate(Count())
        running = form.call(app.start, on_restore=shape(noting(seen)))
        form.call(form.enter(running).finish)
    return seen[-1][1].done == seen[-1][1].total


def results_of_tasks(form, handler):
    topic = form.topic()
    tasks = form.call(form.engine.enqueue_many, topic, NUMBERS)
    worker = form.Worker(topic, "jobs", handler, max_deliveries=1, concurrency=len(NUMBERS))
    form.enter(form.Background(form.engine, worker))
    try:
        return [form.call(task.result) for task in tasks]
    except TaskFailed as failure:  # its class does not cross processes, but its name does
        raise RuntimeError(failure.details["error"]) from None


@row("function", "Worker PersistentSubscription.run", awaits=True, result="outcome")
def handler(form, shape):
    return results_of_tasks(form, shape(lambda job: order(job.payload)))


@row("function", "TaskJob.step BlockingTaskJob.step", awaits=True, result="outcome")
def step(form, shape):
    topic = form.topic()
    tasks = TaskQueue(topic, max_deliveries=1, concurrency=len(NUMBERS))
    function = shape(order)

    async def workflow(number):
        return await tasks.current_job.step("order", function, number)

    def blocking_workflow(number):
        return tasks.current_blocking_job.step("order", function, number)

    is_async = inspect.iscoroutinefunction(form.engine.enqueue)
    tasks.workflow(workflow if is_async else blocking_workflow, name="run")
    enqueue = partial(form.call, form.engine.enqueue, topic, headers={"function": "run"})
    handles = [enqueue({"number": number}) for number in NUMBERS]
    form.enter(form.Background(form.engine, tasks))
    try:
        return [form.call(handle.result) for handle in handles]
    except TaskFailed as failure:
        raise RuntimeError(failure.details["error"]) from None


@row("function", "add_job_hook", awaits=False, result="value")
def job_hook(form, shape):
    hook = add_job_hook(shape(lambda _: nullcontext()))
    form.blocks.callback(remove_job_hook, hook)
    return results_of_tasks(form, lambda job: job.payload)


@row("function", "Background", awaits=True, result="nothing")
def background_function(form, shape):
    seen = []

    @shape
    def function():
        seen.append("called")
        background.stop()

    async def part():
        return function()

    background = form.Background(form.engine, part)
    form.call(form.enter(background).wait)
    return seen


@row("function", "Setup", awaits=True, result="nothing")
def setup(form, shape):
    seen = []

    async def function():
        return shape(noting(seen))()

    form.enter(form.Background(form.engine, form.Setup(function)))
    return seen


@row("function", "EventFilter EventFilter.matches", awaits=False, result="condition")
def where(form, shape):
    chosen = EventFilter(where=shape(lambda message: is_even(message.payload)))
    reader = form.engine.subscribe(form.topic(*NUMBERS), start="earliest", filter=chosen)
    return [message.payload for message in form.poll(form.enter(reader), 2)]


def partition_callback(name):
    def case(form, shape):
        seen = []
        reader = form.engine.subscribe(form.topic(1), group=form.name(), start="earliest")
        setattr(reader, name, shape(lambda partitions: seen.append(len(partitions))))
        form.poll(form.enter(reader), 1)
        form.call(reader.close)
        return seen

    return case


for name in ("on_assigned", "on_revoked"):
    row("function", f"Subscriber.{name}", awaits=True, result="nothing")(partition_callback(name))


@row("function", "PersistentSubscription.dismiss_dead_letters", awaits=None, result="condition")
def dismiss_where(form, shape):
    jobs = form.engine.persistent_subscription(form.topic(1, 2), "jobs", dead_letter=form.topic())
    form.call(jobs.nack, form.poll(form.enter(jobs), 2), retry=False)
    while len(form.call(jobs.dead_letters)) < 2:
        pass
    return form.call(jobs.dismiss_dead_letters, shape(lambda entry: is_even(entry.message.payload)))


@row("function", "PersistentSubscription.replay_dead_letters", awaits=None, result="condition")
def replay_where(form, shape):
    jobs = form.engine.persistent_subscription(form.topic(1, 2), "jobs", dead_letter=form.topic())
    form.call(jobs.nack, form.poll(form.enter(jobs), 2), retry=False)
    while len(form.call(jobs.dead_letters)) < 2:
        pass
    return form.call(jobs.replay_dead_letters, shape(lambda entry: is_even(entry.message.payload)))


def with_progress(calls, start, keyword="on_progress"):
    """start: returns a method that reports its progress, and the method's arguments."""

    @row("function", calls, awaits=True, result="nothing")
    def progress(form, shape):
        seen = []
        form.call(*start(form), **{keyword: shape(noting(seen))})
        return bool(seen)


def query(form):
    return form.engine.sql, f'SELECT * FROM "{form.topic(1)}"'


def table(form):
    return form.engine.to_arrow, form.topic(1)


def verification(form):
    cdc = form.enter(shop(form))
    form.next(form.enter(cdc.subscribe("users")))
    return (cdc.verify,)


def backup(form):
    engine = form.enter(form.StreamingEngine.open(form.directory / form.name()))
    return engine.backup, form.directory / form.name()


def catching_up(form):
    form.call((store := form.store()).append, "cart", Event("Created"))
    return (form.enter(form.ProjectionRunner(store, Orders(), form.path())).catch_up,)


with_progress("StreamingEngine.find", lambda form: (form.engine.find, form.topic(1)))
with_progress("StreamingEngine.sql", query)
with_progress("StreamingEngine.to_arrow", table)
with_progress("StreamingEngine.backup", backup)
with_progress("CDCEngine.verify", verification)
with_progress("ProjectionRunner.catch_up", catching_up, "progress")
with_progress(
    "ProjectionRunner.rebuild",
    lambda form: (projected(form, Orders(), Event("Created")).rebuild,),
    "progress",
)


def selected_by(form, **options):
    cdc = form.enter(shop(form))
    return form.next(form.enter(cdc.subscribe("users", CDCConfig(**options)))).new_row


row("function", "CDCConfig", awaits=False, result="condition")(
    lambda form, shape: selected_by(form, where=shape(lambda change: True))
)
row("function", "CDCConfig", awaits=False, result="value")(
    lambda form, shape: selected_by(form, masks=dict.fromkeys(("name", "city"), shape(order)))
)


def numbered_events():
    return [Event("Counted", {"number": number}) for number in NUMBERS]


@row("function", "EventStore", awaits=False, result="value")
def upcaster(form, shape):
    upcast = shape(lambda event: Event("Ordered", order(event.data["number"])))
    store = form.store(upcasters={"Counted": upcast})
    form.call(store.append, "cart", numbered_events())
    return [(event.version, event.data) for event in form.call(store.load, "cart")]


@row("function", "AggregateRoot.apply", awaits=False, result="nothing")
def apply_to_aggregate(form, shape):
    seen = []
    apply = staticmethod(shape(lambda event: seen.append(event.data)))
    kind = type("Counter", (AggregateRoot,), {"apply": apply})
    form.call((store := form.store()).append, "cart", numbered_events())
    form.call(store.load_aggregate, kind, "cart").record(Event("Counted"))
    return seen


def projection_method(base, name, function):
    def case(form, shape):
        methods = {"name": "orders", "drop": lambda *_: None, "apply": lambda *_: None}
        methods = {"name": "orders"} if base is Orders else methods
        kind = type("Custom", (base,), methods | {name: staticmethod(shape(function))})
        runner = projected(form, kind(), *numbered_events())
        form.call(runner.rebuild)
        return form.call(runner.states) if base is Orders else runner.applied

    return case


for name in ("create", "drop", "apply"):
    row("function", f"Projection.{name} StateProjection.{name}", awaits=False, result="nothing")(
        projection_method(Projection, name, lambda *arguments: arguments[-1].execute("SELECT 1"))
    )
row("function", "StateProjection.key", awaits=False, result="value")(
    projection_method(Orders, "key", lambda event: str(event.version))
)
row("function", "StateProjection.fold", awaits=False, result="value")(
    projection_method(Orders, "fold", lambda _, event: order(event.version))
)


@row("function", "StateProjection.fold", awaits=False, result="value")
def first_state(form, shape):
    class Lists(Orders):
        begin = staticmethod(shape(list))

        def key(self, event):
            return str(event.version)

        def fold(self, state, event):
            state.append(event.version)
            return state

    return form.call(projected(form, Lists(), *numbered_events()).states)
