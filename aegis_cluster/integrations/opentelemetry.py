"""OpenTelemetry tracing: `instrument()` lets a trace continue from `publish` to a job's handler.

The context travels in the headers of the configured propagators, by default `traceparent`, as with
instrumented Kafka clients. Spans follow the semantic conventions for messaging.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from aegis_cluster import versions
from aegis_cluster.basics.extras import install
from aegis_cluster.client import tracing
from aegis_cluster.client.subscriptions.failures import in_one_line
from aegis_cluster.client.subscriptions.hooks import add_job_hook, remove_job_hook
from aegis_cluster.client.subscriptions.job import JOB

try:
    from opentelemetry import context, propagate, trace
except ImportError as error:
    raise ImportError(f"Tracing needs OpenTelemetry: {install('opentelemetry')}.") from error

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

__all__ = ["instrument", "process_span", "uninstrument"]


def instrument(tracer_provider: trace.TracerProvider | None = None) -> None:
    """Trace all engines and jobs of this process. tracer_provider: default: the global one."""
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
    if (job := JOB.get()) is not None:
        attributes["messaging.destination.subscription.name"] = job.message._subscription.name
        attributes["messaging.aegis.message.delivery_count"] = job.message.delivery_count
    carrier = {
        name.lower(): text for name, text in message.headers.items() if isinstance(text, str)
    }
    token = context.attach(propagate.extract(carrier))  # with its baggage
    try:
        with tracer.span("process", trace.SpanKind.CONSUMER, message.topic, attributes) as span:
            yield span
    finally:
        context.detach(token)


class _Tracer:
    """Makes the spans and headers for one provider."""

    def __init__(self, provider: trace.TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("aegis_cluster", versions.PROGRAM, provider)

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
        attributes = more | {
            "messaging.system": "aegis",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation,
            "messaging.destination.name": topic,
        }
        with self._tracer.start_as_current_span(
            f"{operation} {topic}",
            kind=kind,
            attributes=attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield span
            except BaseException as error:  # the SDK would not count an interruption as an error
                job = JOB.get()
                why = "TimeLimitExceeded" if job and job.is_late else in_one_line(error)
                span.set_attribute("error.type", why.partition(":")[0])
                span.set_status(trace.StatusCode.ERROR, why)
                span.record_exception(error)
                raise
