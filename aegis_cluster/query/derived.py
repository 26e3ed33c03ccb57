"""Gives a query the tables that are no topics: materialized views, and captured tables."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from aegis_cluster.errors import InvalidTopic, TopicNotFound
from aegis_cluster.query.current_rows import current_rows
from aegis_cluster.query.names import for_sql
from aegis_cluster.query.trees import point_at, sql_of, tables_in, tree_of
from aegis_cluster.query.view_rows import view_rows
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.view_topics import find_view

if TYPE_CHECKING:
    from aegis_cluster.query.source import Topics
    from aegis_cluster.query.wanted import WantedColumns


def register(
    connection: Any, source: Topics, names: Collection[str], wanted: WantedColumns
) -> dict[str, list[str]]:
    """Register those of these names that are such tables. Returns the remarks of each."""
    topics = source.names() if names else []
    remarks: dict[str, list[str]] = {}
    for name in names:
        if (feed := _feed_in(source, topics, name)) is not None:
            rows, remarks[name] = current_rows(source, feed, name[len(feed) + 1 :], wanted)
            for place, field in enumerate(rows.schema):
                typed = rows[place].combine_chunks().view(for_sql(field.type, wanted.names))
                rows = rows.set_column(place, field.name, typed)
            connection.register(name, rows)
        elif (topic := find_view(topics, name)) is not None:
            connection.register(name, view_rows(connection, source, topic, name))
            remarks[name] = []
    return remarks


def _feed_in(source: Topics, topics: Collection[str], name: str) -> str | None:
    """Return the feed with which a name begins, unless it names a view of an application that has
    the same name."""
    for topic in sorted(topics, key=len, reverse=True):
        if name.startswith(f"{topic}.") and find_view(topics, name) is None:
            with suppress(TopicNotFound, InvalidTopic):
                if source.topic(topic).settings.kind == FEED_KIND:
                    return topic
    return None


def with_whole_names(connection: Any, text: str, names: Collection[str]) -> str:
    """Return a query that reads each of these names as one, where it has it in parts."""
    (statement,) = tree_of(connection, text)["statements"]
    query = statement["node"]
    paths = ((table, table["qualified_name"]["path"]) for table in tables_in(query))
    parted = [(table, path) for table, path in paths if path[1:] and ".".join(path) in names]
    for table, path in parted:
        point_at(query, table, [".".join(path)])
    return sql_of(connection, query) if parted else text
