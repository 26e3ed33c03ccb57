"""Reads what can be known of a view from its text alone: its tables, its key, its mistakes."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from textwrap import dedent
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.query.statement import Statement, parsed
from aegis_cluster.query.trees import nodes_in, point_at, tables_in
from aegis_cluster.query.wanted import types_by_topic
from aegis_cluster.stream.tables.specs import View, ViewSource
from aegis_cluster.stream.views import clock, syntax
from aegis_cluster.stream.views.scopes import has_grouping_sets

if TYPE_CHECKING:
    from aegis_cluster.query.trees import SyntaxTree

_VARYING: Final = re.compile(
    r"random|uuid(v4|v7)?|gen_random_uuid|(next|curr|set)val|setseed|stats|sleep_ms|write_log"
    r"|txid_current|current_(query|connection_id|query_id|transaction_id|setting)"
)
_TABLE_FUNCTIONS: Final = {"range", "generate_series", "unnest", "json_each", "json_tree"}


def view_of(
    name: str,
    text: str,
    earlier: Mapping[str, View],
    *,
    feed: str | None = None,
    key: Sequence[str] | None = None,
    refresh_ms: int | None = None,
    types: Mapping[str, str] = {},
) -> View:
    """Return the spec of a view, without its inputs. Raises `ConfigError`.

    earlier: the views that it may read.
    feed, key, refresh_ms, types: see `StreamProcessor.sql`.
    """
    read, query = _read(name, text)
    direct, views = _sources(query, earlier, feed)
    sources = sorted(direct.union(*(view.sources for view in views)))
    if not sources:
        raise ConfigError(f"View {name} reads no table, so it would never change.", key="sql")
    queries = dict.fromkeys(each for view in views for each in view.queries)
    key = _key(query) if key is None else tuple(key)
    intervals = [view.refresh_ms for view in views if view.refresh_ms]
    if uses := clock.uses_in(query):
        if refresh_ms is None:
            raise ConfigError(
                f"View {name} uses {syntax.text_of(uses[0])}, so it changes without its tables. Say"
                ' how often it is to read the clock: refresh="1m", or --refresh 1m.',
                key="refresh",
            )
        intervals.append(refresh_ms)
        clock.point_to_table(query)
    declared = {path: kind for view in views for path, kind in view.types}
    declared |= _with_topics(name, types, [source.topic for source in sources if not source.table])
    # A view's `detail` is this hash, by which an edit is noticed.
    edition = json.dumps([text, key, sources, declared, [view.detail for view in views]])
    return View(
        detail=blake2b(edition.encode(), digest_size=8).hexdigest(),
        text=dedent(text).strip(),
        queries=(*queries, (name, syntax.sql_of(query))),
        sources=tuple(sources),
        names=read.columns.union(*(view.names for view in views)),
        has_star=read.has_star or any(view.has_star for view in views),
        types=tuple(declared.items()),
        key=key,
        refresh_ms=min(intervals, default=None),
    )


@lru_cache(maxsize=256)
def names_of_others(queries: tuple[tuple[str, str], ...], source: ViewSource) -> frozenset[str]:
    """Return the names, in lower case, that some queries use only for other tables' columns."""
    trees = [syntax.query_of(text) for _, text in queries]
    own, others = set[str](), set[str]()
    for table in (table for tree in trees for table in tables_in(tree)):
        path = table["qualified_name"]["path"]
        (own if path == source.path else others).add((table["alias"] or path[-1]).lower())
    foreign, possible = set[str](), set[str]()
    for node in (node for tree in trees for node in nodes_in(tree)):
        possible.update(map(str.lower, node.get("using_columns", ())))
        if syntax.is_column(node):
            first, *rest = map(str.lower, node["column_names"])
            possible.add(first)
            (foreign if first in others - own else possible).update(rest)
    return frozenset(foreign - possible)


def _with_topics(name: str, types: Mapping[str, str], topics: Sequence[str]) -> dict[str, str]:
    """Return declared types by paths that begin with their topic."""
    if types and not topics:
        raise ConfigError(f"View {name} reads no topic, so leave types= out.", key="types")
    try:
        types_by_topic(types, topics)
    except Misuse as error:
        raise ConfigError(f"View {name}: {error}", key="types") from None
    prefixes = tuple(f"{topic}." for topic in topics)
    return {p if p.startswith(prefixes) else prefixes[0] + p: kind for p, kind in types.items()}


def within(name: str, text: str, database: str, feed: str) -> str:
    """Return a query in which a feed takes the place of its database's name, as in `shop.orders`.
    Raises `ConfigError`."""
    _, query = _read(name, text)
    for table in [*tables_in(query)]:
        first, *rest = table["qualified_name"]["path"]
        if rest and first == database:
            point_at(query, table, [feed, *rest])
    return syntax.sql_of(query)


def _read(name: str, text: str) -> tuple[Statement, SyntaxTree]:
    try:
        read = parsed(syntax.parser(), text)
        query = syntax.query_of(read.text)
    except Misuse as error:
        raise ConfigError(f"View {name}: {error}", key="sql") from None
    except RecursionError:
        text = f"View {name} is nested too deeply; compute some of it in another view."
        raise ConfigError(text, key="sql") from None
    if problem := "is no SELECT" if read.explain else _problem(query, read.functions):
        raise ConfigError(f"View {name} {problem}.", key="sql")
    return read, query


def _sources(
    query: SyntaxTree, earlier: Mapping[str, View], feed: str | None
) -> tuple[set[ViewSource], list[View]]:
    """Return the sources and the views of a query. Afterwards it names each source by its path."""
    by_lowercase_name = {other.lower(): view for other, view in earlier.items()}
    sources = set()
    views = set()
    for table in [*tables_in(query)]:
        path = table["qualified_name"]["path"]
        if len(path) == 1 and path[0].lower() in by_lowercase_name:
            views.add(by_lowercase_name[path[0].lower()])
            continue
        topic, *rest = path if feed is None or (path[1:] and path[0] == feed) else [feed, *path]
        sources.add(source := ViewSource(topic, ".".join(rest)))
        point_at(query, table, source.path)
    return sources, [view for view in earlier.values() if view in views]


def _problem(query: SyntaxTree, table_functions: Collection[str]) -> str:
    for function in sorted({*table_functions} - _TABLE_FUNCTIONS):
        return f"reads {function}(), whose changes no feed reports; capture its rows as a table"
    for node in nodes_in(query):
        function = node.get("function_name", "").lower()
        if _VARYING.fullmatch(function) or node.get("sample"):
            return f"uses {function or 'a sample'}, so its result is not determined by its tables"
        if node.get("type") == "SHOW_REF":
            return "is no SELECT"
        if node.get("class") == "PARAMETER":
            return "has a parameter; write its value into the query"
    return ""


def _key(query: SyntaxTree) -> tuple[str, ...]:
    if query["type"] != "SELECT_NODE" or has_grouping_sets(query):
        return ()
    selected = query["select_list"]
    for part in syntax.expressions_in(selected):
        if part["class"] == "STAR" or part.get("function_name") == "unnest":
            return ()
    results = [name.lower() for name in map(syntax.result_name, selected) if name]
    if len({*results}) < len(results):
        return ()
    distinct = syntax.modifier(query, "DISTINCT") or {}
    keys = distinct.get("distinct_on_targets") or query["group_expressions"]
    if not keys and query["aggregate_handling"] == "FORCE_AGGREGATES":
        keys = [candidate for candidate in selected if not syntax.has_aggregate(candidate)]
    names = [_selected_as(key, selected) for key in keys]
    return tuple(dict.fromkeys(names)) if all(names) else ()


def _selected_as(key: SyntaxTree, selected: list[SyntaxTree]) -> str:
    """Return the name of the result that is this key; empty if there is none."""
    word = syntax.bare_name(key)
    for number, expression in enumerate(selected):
        name = syntax.result_name(expression)
        key_path, other = (
            [*map(str.lower, node.get("column_names", ()))] for node in (key, expression)
        )
        is_column = (
            bool(key_path and other)
            and 1 in (len(key_path), len(other))
            and key_path[-1] == other[-1]
        )
        # A column of that name would go before the alias.
        is_alias = word == name.lower() and not _may_be_column(word, expression)
        is_same = syntax.named(key, "") == syntax.named(expression, "")
        if is_column or is_alias or is_same or syntax.ordinal(key) == number:
            return name
    return ""


def _may_be_column(name: str | None, expression: SyntaxTree) -> bool:
    """Whether it shows in a result that its alias is also a column's name."""
    used = (
        node["column_names"][-1].lower() for node in nodes_in(expression) if syntax.is_column(node)
    )
    return name in used or syntax.has_aggregate(expression)
