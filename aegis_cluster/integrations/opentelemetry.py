"""OpenTelemetry tracing: `instrument()` lets a trace continue from `publish` to a job's handler.

The context travels in the headers of the configured propagators, by default `traceparent`, as with
instrumented Kafka clients. Spans follow the semantic conventions for messaging.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import versions
from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.client import tracing
from aegis_cluster.client.subscriptions.failures import in_one_line
from aegis_cluster.client.subscriptions.hooks import add_job_hook, remove_job_hook
from aegis_cluster.client.subscriptions.job import CURRENT_JOB

try:
    from opentelemetry import context, propagate, trace
except ImportError as error:
    raise ImportError(
        f"Tracing needs OpenTelemetry: {install_command('opentelemetry')}."
    ) from error

if TYPE_CHECKING:
    from contextlib import AbstractContextManager
    from datetime import datetime

__all__ = ["instrument", "process_span", "uninstrument"]

FLUSH_MS: Final = 2_000


def instrument(tracer_provider: trace.TracerProvider | None = None) -> None:
    """Trace all engines and jobs of this process.

    tracer_provider: default: the global one.
    """
    tracing.tracer = _Tracer(tracer_provider)
    add_job_hook(process_span)


def uninstrument() -> None:
    """Undo `instrument`."""
    tracing.tracer = None
    remove_job_hook(process_span)


@contextmanager
def process_span(message: Any) -> Iterator[trace.Span]:
    """Continue the trace of a received message within a block. Workers do so automatically."""
    tracer = tracing.tracer if isinstance(tracing.tracer, _Tracer) else _Tracer(None)
    attributes = {
        "messaging.destination.partition.id": str(message.partition),
        "messaging.message.id": f"{message.topic}/{message.partition}/{message.offset}",
    }
    if (job := CURRENT_JOB.get()) is not None:
        attributes["messaging.destination.subscription.name"] = job.message.subscription.name
        attributes["messaging.aegis.message.delivery_count"] = job.message.delivery_count
    token = context.attach(_context_of(message))
    is_of_job = job is not None and job not in tracer.of_jobs
    try:
        with tracer.span("process", trace.SpanKind.CONSUMER, message.topic, attributes) as span:
            if is_of_job:
                tracer.of_jobs[job] = span
            yield span
    finally:
        if is_of_job:
            tracer.of_jobs.pop(job, None)
        context.detach(token)


def _context_of(message: Any) -> context.Context:
    """The trace of a message, with its baggage."""
    headers = message.headers.items()
    return propagate.extract(
        {name.lower(): text for name, text in headers if isinstance(text, str)}
    )


def _attributes(operation: str, topic: str) -> dict[str, Any]:
    return {
        "messaging.system": "aegis",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": topic,
    }


def _name(span: trace.Span, topic: str, task: str) -> None:
    span.update_name(f"process {topic} {task:.200}")
    span.set_attribute("code.function.name", task[:200])


def _fail(span: trace.Span, error: BaseException, why: str = "") -> None:
    why = why or in_one_line(error)
    span.set_attribute("error.type", why.partition(":")[0])
    span.set_status(trace.StatusCode.ERROR, why)
    span.record_exception(error)


class _Tracer:
    """Makes the spans and headers for one provider."""

    def __init__(self, provider: trace.TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("aegis_cluster", versions.PROGRAM, provider)
        self._provider = provider
        self.of_jobs: dict[object, trace.Span] = {}
        """The spans of the running jobs."""

    def name_job(self, task: str) -> None:
        if (job := CURRENT_JOB.get()) is not None and (span := self.of_jobs.get(job)) is not None:
            _name(span, job.message.topic, task)

    def end_job(self, job: object, error: BaseException) -> None:
        if (span := self.of_jobs.pop(job, None)) is not None:
            _fail(span, error)
            span.end()
            provider = self._provider or trace.get_tracer_provider()
            if flush := getattr(provider, "force_flush", None):  # only an SDK has it
                flush(FLUSH_MS)

    def lost_job(
        self, message: object, topic: str, task: str, begun: datetime, error: BaseException
    ) -> None:
        """Nobody knows when it has ended, so the span has no length."""
        begun_ns = round(begun.timestamp() * 1e9)
        span = self._tracer.start_span(
            f"process {topic}",
            _context_of(message),
            trace.SpanKind.CONSUMER,
            _attributes("process", topic),
            start_time=begun_ns,
        )
        _name(span, topic, task)
        _fail(span, error)
        span.end(begun_ns)

    def sending(self, topic: str) -> AbstractContextManager[object]:
        return self.span("send", trace.SpanKind.PRODUCER, topic, {})

    def headers(self, given: Sequence[tuple[str, bytes | None]]) -> list[tuple[str, bytes | None]]:
        """A message that is passed on keeps the trace that it has."""
        names = {name.lower() for name, _ in given}
        carrier: dict[str, str] = {}
        if "traceparent" not in names:
            propagate.inject(carrier)
        return [
            (name, text.encode()) for name, text in carrier.items() if name.lower() not in names
        ]

    @contextmanager
    def span(
        self, operation: str, kind: trace.SpanKind, topic: str, more: dict[str, Any]
    ) -> Iterator[trace.Span]:
        with self._tracer.start_as_current_span(
            f"{operation} {topic}",
            kind=kind,
            attributes=more | _attributes(operation, topic),
            record_exception=False,
            set_status_on_exception=False,
            end_on_exit=False,
        ) as span:
            try:
                yield span
            except BaseException as error:  # the SDK would not count an interruption as an error
                if span.is_recording():
                    job = CURRENT_JOB.get()
                    _fail(span, error, "TimeLimitExceeded" if job and job.is_late else "")
                raise
            finally:
                if span.is_recording():  # `end_job` has not ended it
                    span.end()
