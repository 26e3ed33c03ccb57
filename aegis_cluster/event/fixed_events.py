"""Copies ("fixes") an append's events and messages at the call, so later edits are not stored."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from aegis_cluster.basics.text.suggestions import is_series
from aegis_cluster.client.fixed_messages import frozen_message
from aegis_cluster.event.model import Event, OwnedEvents, copy_event
from aegis_cluster.event.outgoing import Outgoing
from aegis_cluster.wire.copies import copy_value


def frozen_events(events: Any) -> Any:
    """Copy an event or a collection of events now, and those of an iterator as they are yielded."""
    if isinstance(events, Event):
        return OwnedEvents([copy_event(events)])
    if type(events) is OwnedEvents or not (type(events) is list or is_series(events)):
        return events
    copies = map(copy_event, events)
    return OwnedEvents(copies) if isinstance(events, Collection) else copies


def frozen_by_stream(events: Any) -> Any:
    if not isinstance(events, dict | Mapping):
        return events
    return {stream: frozen_events(given) for stream, given in events.items()}


def frozen_outgoing(messages: Any) -> Any:
    """Fix the argument `publish`."""
    if isinstance(messages, Outgoing):
        message = frozen_message(messages.message)
        return replace(messages, message=message, headers=copy_value(messages.headers))
    if (type(messages) is tuple and not messages) or not is_series(messages):
        return messages
    fixed = map(frozen_outgoing, messages)
    return list(fixed) if isinstance(messages, Collection) else fixed
