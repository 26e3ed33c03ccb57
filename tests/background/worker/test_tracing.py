"""A trace continues through the cluster. The OpenTelemetry SDK and a Kafka client judge it."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from aegis_cluster import Message
from aegis_cluster.client import tracing
from aegis_cluster.integrations.opentelemetry import instrument, process_span, uninstrument
from aegis_cluster.testing.kafka_broker import kafka_broker
from tests.background.worker.helpers import running, until, with_jobs, work_off
from tests.waiting import WAIT_MAX_S

pytestmark = pytest.mark.slow

FOREIGN = f"00-{'a' * 32}-{'b' * 16}-01"


@pytest.fixture
def tracer():
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    instrument(provider)
    instrument(provider)
    web_tracer = provider.get_tracer("web")
    web_tracer.spans = lambda name: [
        span for span in exporter.get_finished_spans() if span.name == name
    ]
    yield web_tracer
    uninstrument()


def test_a_trace_goes_through_a_delay_and_retries(world, tracer):
    async def handle(job):
        if job.delivery_count == 1:
            raise KeyError("price")
        await asyncio.sleep(9 * (job.delivery_count == 2))
        tracer.start_span(baggage.get_baggage("shop")).end()

    async def work(engine, jobs):
        async with running(jobs, handle, time_limit=1):
            token = context.attach(baggage.set_baggage("shop", "north"))
            with tracer.start_as_current_span("GET /"):
                await engine.publish("jobs", 1, delay=3)
            context.detach(token)
            await until(lambda: tracer.spans("north"))

    with_jobs(world, [], work)
    (request,), (_, send), attempts, (inner,) = map(
        tracer.spans, ("GET /", "send jobs", "process jobs", "north")
    )
    assert (send.parent, send.kind) == (request.context, trace.SpanKind.PRODUCER)
    assert {span.parent.span_id for span in attempts} == {send.context.span_id}
    assert [span.attributes.get("error.type") for span in attempts] == [
        "KeyError",
        "TimeLimitExceeded",
        None,
    ]
    assert [span.status.is_ok for span in attempts] == [False, False, True]
    assert (inner.parent, inner.context.trace_id) == (attempts[2].context, request.context.trace_id)


def test_every_way_to_publish_carries_the_trace_only_while_it_is_on(world, tracer):
    async def work(engine, _):
        with tracer.start_as_current_span("GET /") as span:
            await engine.publish("jobs", b"bytes")
            await engine.publish_many("jobs", ["a", "b"])
            await engine.publish_many("jobs", [Message(payload=1, headers={"h": "v"})])
            async with engine.producer() as producer:
                await producer.send("jobs", {})
                producer.post("jobs", "text")
            async with (
                engine.producer(transactional_id="t") as transactional,
                transactional.transaction() as open_,
            ):
                await open_.send("jobs", 1)
            await engine.publish("jobs", "passed on", headers={"traceparent": FOREIGN})
            uninstrument()
            await engine.publish("jobs", "off")
            await engine.publish_many("jobs", ["off"])
        ids = [m.headers.get("traceparent", "")[3:35] for m in await engine.history("jobs", 20)]
        assert ids == [f"{span.context.trace_id:032x}"] * 7 + ["a" * 32, "", ""]

    with_jobs(world, [], work)


def test_a_message_without_a_valid_context_begins_a_trace(world, tracer):
    async def work(_, jobs):
        with tracer.start_as_current_span("the worker's start"):
            await work_off(jobs, lambda _: None)

    wrong = [Message(payload=1, headers={"traceparent": text}) for text in (b"\xff", "", "00-x")]
    with_jobs(world, wrong, work)
    assert [span.parent for span in tracer.spans("process jobs")] == [None] * 3


@pytest.fixture
def kafka(tmp_path):
    with kafka_broker(directory=tmp_path) as broker:
        yield broker


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_a_trace_comes_from_and_goes_to_kafka_clients(kafka, tracer):
    def handle(job):
        engine.publish("out", job.payload)
        jobs.stop()

    engine, settings = kafka.engine, {"bootstrap.servers": kafka.bootstrap_servers}
    for topic in ("in", "out"):
        engine.create_topic(topic, partitions=1)
    producer = Producer(settings)
    producer.produce("in", b"order", headers={"traceparent": FOREIGN})
    assert producer.flush(WAIT_MAX_S) == 0
    jobs = engine.persistent_subscription("in", "workers")
    jobs.run(handle)
    consumer = Consumer(settings | {"group.id": "g"})
    try:
        consumer.assign([TopicPartition("out", 0, 0)])
        headers = {name: text.decode() for name, text in consumer.poll(WAIT_MAX_S).headers()}
    finally:
        consumer.close()
    arrived = trace.get_current_span(propagate.extract(headers)).get_span_context()
    (process,), (send,) = tracer.spans("process in"), tracer.spans("send out")
    assert (process.parent.span_id, send.parent) == (int("b" * 16, 16), process.context)
    assert (arrived.trace_id, arrived.span_id) == (int("a" * 32, 16), send.context.span_id)
    with process_span(engine.history("out", 1)[0]) as span:
        assert span.parent.span_id == send.context.span_id


def test_a_job_that_does_not_end_has_a_span_at_its_time_limit(world, tracer, caplog):
    async def handle(_job):
        tracing.tracer.name_job("shop.tasks.endless")
        while not spans():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    def spans():
        return tracer.spans("process jobs shop.tasks.endless")

    async def work(engine, jobs):
        async with running(jobs, handle, time_limit=1, retry_delay=600):
            await until(spans)
            await asyncio.sleep(5)

    with_jobs(world, [1], work)
    (span,) = spans()
    assert span.attributes["error.type"] == "TimeLimitExceeded"
    assert span.attributes["code.function.name"] == "shop.tasks.endless"
    assert "ended span" not in caplog.text


def test_a_killed_attempt_gets_its_span_later(tracer):
    begun, message = (
        datetime(2026, 1, 1, tzinfo=UTC),
        Message(payload=1, headers={"traceparent": FOREIGN}),
    )
    tracing.tracer.lost_job(message, "jobs", "shop.tasks.frozen", begun, RuntimeError("It died."))
    (span,) = tracer.spans("process jobs shop.tasks.frozen")
    assert (span.start_time, span.status.is_ok) == (begun.timestamp() * 10**9, False)
    assert span.context.trace_id == int("a" * 32, 16)
