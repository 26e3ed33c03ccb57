"""The blocking client of `chaos.kafka`, and waiting for its answers."""

from __future__ import annotations

from aegis_cluster.kafka.messages.groups import OffsetFetchRequest
from aegis_cluster.kafka.messages.transactions import InitProducerIdRequest
from chaos.kafka import wire
from chaos.kafka.wire import framed as framed
from chaos.kafka.wire import response_in as response_in
from tests.waiting import wait_until


class Wire(wire.Wire):
    """A connection in real time; that of a simulated broker waits in simulated time."""

    wait_until = staticmethod(wait_until)


def await_coordinators(address: str, connect=Wire) -> None:
    """Wait for the coordinators of a new broker, which are only made when they are first needed."""
    with connect(address) as wire:
        for request in (InitProducerIdRequest("first", 60_000), OffsetFetchRequest("first", None)):
            ask_until(wire, request, lambda answer: not answer.error_code, 4)


def ask_until(wire: Wire, request, is_final, version=None):
    """Return the first final response. A busy broker may tell its client to ask again."""
    responses = []

    def has_come() -> bool:
        responses.append(wire.ask(request, version))
        return is_final(responses[-1])

    wire.wait_until(has_come, f"a final response to {type(request).__name__}")
    return responses[-1]
