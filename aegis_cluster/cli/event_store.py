"""The options by which a command reads events as the application does."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.cli.loading import load_variable, users_code

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.event import EventStore

store_option = click.option(
    "--store",
    metavar="MODULE:FUNCTION",
    help="Returns the application's EventStore for an engine, with its topic, upcasters and keys.",
)
as_stored_option = click.option(
    "--as-stored", is_flag=True, help="Read events without their upcasters and keys."
)


async def named_store(name: str, engine: StreamingEngine) -> EventStore:
    return await store_of(load_variable(name, example="app:make_store"), engine)


async def store_of(given: Any, engine: StreamingEngine) -> EventStore:
    """Return a store like the application's, on the command's engine."""
    from aegis_cluster.event import EventStore  # most commands do not need it

    with users_code("--store"):
        store = given(engine) if callable(given) else given
        store = await store if inspect.isawaitable(store) else store
    store = getattr(store, "_inner", store)  # of `aegis_cluster.sync`
    if not isinstance(store, EventStore):
        raise click.UsageError("--store is an EventStore, or a function from an engine to one.")
    if store.engine is engine:
        return store
    return EventStore(
        engine, store.topic, upcasters=store.upcasters, subject_keys=store.subject_keys
    )
