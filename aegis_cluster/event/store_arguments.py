"""Checks the arguments of an event store's calls, and copies those that a caller could edit."""

from __future__ import annotations

import operator
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

from aegis_cluster.basics import arguments
from aegis_cluster.basics.quantities import duration_ms
from aegis_cluster.basics.text.suggestions import is_series
from aegis_cluster.client.fixed_messages import frozen_message
from aegis_cluster.errors import (
    MessageTooLarge,
    Misuse,
)
from aegis_cluster.event.model import Event, ExpectedVersion, OwnedEvents, copy_event
from aegis_cluster.event.outgoing import Outgoing
from aegis_cluster.limits import EVENTS_PER_APPEND_MAX
from aegis_cluster.wire.copies import copy_value

VERSION_MAX: Final = 2**63 - 1
EXPECTED_WORDS: Final = frozenset(map(int, ExpectedVersion))


def checked_version(value: object) -> int:
    try:
        version = operator.index(value)  # type: ignore[arg-type]
    except TypeError:
        version = -10
    is_number = 0 <= version <= VERSION_MAX
    if isinstance(value, bool) or not (is_number or version in EXPECTED_WORDS):
        raise Misuse(
            f"expected_version = {value!r}: use the version of the stream's last event (0 or more),"
            " or ExpectedVersion.NO_STREAM, EXISTS or ANY."
        )
    return version


def checked_age_ms(value: object) -> int | None:
    if value is None:
        return None
    try:
        if (age_ms := duration_ms(value)) > 0:
            return age_ms
    except ValueError:
        pass
    raise Misuse(f"max_age = {value!r}: write a duration such as '30d'.")


def checked_events(stream: str, events: Any) -> list[Event]:
    listed: list[Event] = [events] if isinstance(events, Event) else events
    if not isinstance(listed, list) or set(map(type, listed)) != {Event}:
        what = f"What is appended to {stream!r}"
        given = arguments.iterable(listed, what, "give events")
        listed = [arguments.instance(event, Event, what, "give events") for event in given]
    if not listed:
        raise Misuse(f"Nothing to append to {stream!r}. Give at least one event.")
    if len(listed) > EVENTS_PER_APPEND_MAX:
        raise MessageTooLarge(
            f"An append of {len(listed)} events is over the limit of {EVENTS_PER_APPEND_MAX}."
            " Append fewer at a time.",
            have=len(listed),
            at_most=EVENTS_PER_APPEND_MAX,
        )
    return listed


def check_mapping(name: str, value: object) -> None:
    if type(value) is not dict and not isinstance(value, Mapping):
        raise Misuse(f"{name} is a mapping by the names of streams, not {type(value).__name__}.")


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
    """Copy the messages of the argument `publish`."""
    if isinstance(messages, Outgoing):
        message = frozen_message(messages.message)
        return replace(messages, message=message, headers=copy_value(messages.headers))
    if (type(messages) is tuple and not messages) or not is_series(messages):
        return messages
    copies = map(frozen_outgoing, messages)
    return list(copies) if isinstance(messages, Collection) else copies
