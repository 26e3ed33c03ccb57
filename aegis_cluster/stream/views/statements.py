"""Reads what can be known of a view from its text alone: its tables, its key, its mistakes."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.text.hints import hint
from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.query.statement import Statement, parsed
from aegis_cluster.query.trees import nodes_in, tables_in
from aegis_cluster.stream.tables.specs import View
from aegis_cluster.stream.views import clock, syntax
from aegis_cluster.stream.views.scopes import has_sets

if TYPE_CHECKING:
    from aegis_cluster.query.trees import Tree

_VARYING: Final = re.compile(
    r"random|uuid(v4|v7)?|gen_random_uuid|(next|curr|set)val|setseed|stats|sleep_ms|write_log"
    r"|txid_current|current_(query|connection_id|query_id|transaction_id|setting)"
)
_TABLE_FUNCTIONS: Final = {"range", "generate_series", "unnest", "json_each", "json_tree"}


def view_of(
    name: str,
    text: str,
    earlier: Mapping[str, View],
    feed: str | None,
    key: Sequence[str] | None,
    refresh_ms: int | None = None,
) -> View:
    """Return the spec of a view, without its inputs. earlier: the views that it may read. feed,
    key, refresh_ms: see `StreamProcessor.sql`. Raises `ConfigError`."""
    read, query = _read(name, text)
    tables, views = _sources(name, query, earlier, feed)
    tables |= {(view.feed, table) for view in views for table in view.tables}
    feeds = sorted({feed for feed, _ in tables})
    if len(feeds) != 1:
        raise ConfigError(
            f"View {name} reads {f'the feeds {feeds}' if feeds else 'no table'}. A view reads"
            " tables of one feed, as in shop.orders; join() can combine two views.",
            key="sql",
        )
    names = [None if read.has_star else {*map(str.lower, read.columns)}]
    names += [None if view.columns is None else {*view.columns} for view in views]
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
    edition = json.dumps([text, key, feeds, [view.detail for view in views]])
    return View(
        detail=blake2b(edition.encode(), digest_size=8).hexdigest(),
        queries=(*queries, (name, syntax.sql_of(query))),
        feed=feeds[0],
        tables=tuple(sorted(table for _, table in tables)),
        columns=None if None in names else frozenset(n for each in names for n in each or ()),
        key=key,
        refresh_ms=min(intervals, default=None),
    )


def within(name: str, text: str, database: str, feed: str) -> str:
    """Return a query in which a feed takes the place of its database's name, as in `shop.orders`.
    Raises `ConfigError`."""
    _, query = _read(name, text)
    for table in [*tables_in(query)]:
        first, *rest = path = table["qualified_name"]["path"]
        if rest and first == database:
            _shorten_columns(query, path)
            syntax.rename_table(table, [feed, *rest])
    return syntax.sql_of(query)


def _read(name: str, text: str) -> tuple[Statement, Tree]:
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
    name: str, query: Tree, earlier: Mapping[str, View], feed: str | None
) -> tuple[set[tuple[str, str]], list[View]]:
    """Return the feed and name of each table of a query, and its views. Afterwards the query names
    each table by these two."""
    by_small = {other.lower(): view for other, view in earlier.items()}
    tables, views = set(), set()
    for table in [*tables_in(query)]:
        path = table["qualified_name"]["path"]
        if len(path) == 1 and path[0].lower() in by_small:
            views.add(by_small[path[0].lower()])
            continue
        own, *rest = path if feed is None or (path[1:] and path[0] == feed) else [feed, *path]
        if not rest:
            others = f" Among the earlier views, {hint(own, earlier)}" if earlier else ""
            raise ConfigError(
                f"View {name} reads {own!r}. Name a captured table with its feed, as in shop.{own},"
                f" or give feed=. A view cannot read topics.{others}",
                key="sql",
            )
        tables.add((own, ".".join(rest)))
        _shorten_columns(query, path)
        syntax.rename_table(table, [own, ".".join(rest)])
    return tables, [view for view in earlier.values() if view in views]


def _shorten_columns(query: Tree, path: Sequence[str]) -> None:
    """Turn `shop.orders.id` into `orders.id`, since the table gets that alias."""
    wanted = [part.lower() for part in path]
    for node in nodes_in(query):
        names = node.get("column_names", ())
        if len(names) > len(path) and [it.lower() for it in names[: len(path)]] == wanted:
            node["column_names"] = names[len(path) - 1 :]


def _problem(query: Tree, table_functions: Collection[str]) -> str:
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


def _key(query: Tree) -> tuple[str, ...]:
    if query["type"] != "SELECT_NODE" or has_sets(query):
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
        keys = [it for it in selected if not syntax.has_aggregate(it)]
    names = [_selected_as(key, selected) for key in keys]
    return tuple(dict.fromkeys(names)) if all(names) else ()


def _selected_as(key: Tree, selected: list[Tree]) -> str:
    """Return the name of the result that is this key; empty if there is none."""
    word = syntax.bare_name(key)
    for number, expression in enumerate(selected):
        name = syntax.result_name(expression)
        own, other = ([*map(str.lower, it.get("column_names", ()))] for it in (key, expression))
        is_column = bool(own and other) and 1 in (len(own), len(other)) and own[-1] == other[-1]
        # A column of that name would go before the alias.
        is_alias = word == name.lower() and not _may_be_column(word, expression)
        is_same = syntax.named(key, "") == syntax.named(expression, "")
        if is_column or is_alias or is_same or syntax.ordinal(key) == number:
            return name
    return ""


def _may_be_column(name: str | None, expression: Tree) -> bool:
    """Whether it shows in a result that its alias is also a column's name."""
    used = (it["column_names"][-1].lower() for it in nodes_in(expression) if syntax.is_column(it))
    return name in used or syntax.has_aggregate(expression)
