"""Lets a view read an event store as the application does, or stops it.

Upcasters are applied before events enter a view's log, so an edit of one is an edit of the view.
A view never decrypts, since its state and its result would outlast the erasure of a subject.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.event.stream_source import AS_STORED, EventDecoder
from aegis_cluster.query.statement import parsed
from aegis_cluster.stream.tables.specs import ViewSource
from aegis_cluster.stream.views import syntax
from aegis_cluster.wire.event_frames import SETTINGS_PREFIX, UPCASTERS_STREAM

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.tables.specs import View

UPCASTERS_KEY: Final = (SETTINGS_PREFIX + UPCASTERS_STREAM).encode()
"""The key of the records by which a store notes that it has upcasters."""
_NEVER_UPCAST: Final = {"stream", "version", "event_id", "partition", "offset", "time", "key"}


def with_store(name: str, view: View, store: object, earlier: Mapping[str, View]) -> View:
    """Return a view with its store, which may be that of an earlier view. Raises `ConfigError`."""
    shared = (other for other in earlier.values() if {*other.topics} & {*view.topics})
    if store is None:
        return replace(view, events=next((other.events for other in shared if other.events), None))
    events = EventDecoder(store)
    if events.topic not in view.topics:
        text = (
            f"View {name} does not read {events.topic}, the topic of its store. Leave store= out."
        )
        raise ConfigError(text, key="store")
    for other in shared:
        if events.topic in other.topics and not _is_alike(other.decoder_of(events.topic), events):
            text = f"View {name} has another store than an earlier view of {events.topic}."
            raise ConfigError(f"{text} Give both the same.", key="store")
    return replace(view, events=events)


def _is_alike(known: EventDecoder | None, events: EventDecoder) -> bool:
    return known is not None and known.given_upcasters == events.given_upcasters


def needs_store(view: View, topic: str) -> bool:
    """Whether upcasters could change the result of a view that was given none."""
    if topic not in view.topics or view.decoder_of(topic):
        return False
    return view.has_star or not {name.lower() for name in view.names} <= _NEVER_UPCAST


async def check_upcasters(engine: StreamingEngine, name: str, view: View, topic: str) -> None:
    """Raise `ConfigError` if a view would bypass the upcasters of this event store."""
    if needs_store(view, topic):
        decoder = EventDecoder(None, topic)
        await decoder.prepare(engine)
        if decoder.reading.upcasters or decoder.bypassed_types:
            raise lack_of_store(name, topic)


def lack_of_store(name: str, topic: str) -> ConfigError:
    return ConfigError(
        f"The application has upcasters for {topic}, which view {name} would bypass. Give it the"
        f" application's store: sql(…, store=store). {AS_STORED}",
        key="store",
    )


def wanted_types(view: View, topic: str) -> list[str]:
    """Return the event types to which a view limits a store; none if it takes all."""
    table = ".".join(ViewSource(topic).path)
    statements = (parsed(syntax.parser(), text) for _, text in view.queries)
    found = [it.event_types[table] for it in statements if table in it.event_types]
    return [kind for kinds in found for kind in kinds] if all(found) else []
