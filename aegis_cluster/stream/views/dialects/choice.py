"""Makes the spec of a view in the dialect that its author has chosen."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import blake2b
from textwrap import dedent

from aegis_cluster.basics.text.hints import hint_with_choices
from aegis_cluster.cdc.configuration import source_at
from aegis_cluster.errors import ConfigError, SourceError
from aegis_cluster.stream.tables.specs import GENERATED_KEY, NO_TABLE, View, ViewSource
from aegis_cluster.stream.views.definitions import ViewDefinition, ViewName, mentioned, with_views
from aegis_cluster.stream.views.dialects.source_query import REFRESH_MS, SourceQuery, session_class
from aegis_cluster.stream.views.lexemes import lexemes_in
from aegis_cluster.stream.views.statements import view_of


def view_in_dialect(
    dialect: str | None,
    source: object,
    name: str,
    text: str,
    earlier: Mapping[str, View],
    *,
    feed: str | None,
    key: Sequence[str] | None,
    refresh_ms: int | None,
    types: Mapping[str, str],
) -> View:
    """Return the spec of a view, without its inputs; see `StreamProcessor.sql`."""
    if dialect != "source":
        if source is not None:
            text = f"View {name}: DuckDB's dialect reads only the feed, so leave source= out."
            raise ConfigError(text, key="source")
        view = view_of(name, text, earlier, feed=feed, key=key, refresh_ms=refresh_ms, types=types)
        if other := next((n for n, _ in view.queries[:-1] if earlier[n].origin), None):
            raise _mixed(name, other)
        return replace(view, has_dialect=dialect is not None)
    if not isinstance(source, str | os.PathLike) or types:
        raise ConfigError(
            f"View {name}: its source's dialect needs the address of its database as source=, and"
            " takes no types=.",
            key="source",
        )
    address = os.fsdecode(source)
    if "://" not in address:
        address = "sqlite:" + address.removeprefix("sqlite:")
    feed = feed or source_at(address).name
    return _source_view(name, text, earlier, address, feed, key, refresh_ms)


def _mixed(name: str, other: str) -> ConfigError:
    text = f"View {name} reads view {other}, which has another dialect or source; give both one."
    return ConfigError(text, key="dialect")


def _source_view(
    name: str,
    text: str,
    earlier: Mapping[str, View],
    address: str,
    feed: str,
    key: Sequence[str] | None,
    refresh_ms: int | None,
) -> View:
    connector = session_class(address).connector
    alike = {
        n: view.origin
        for n, view in earlier.items()
        if getattr(view.origin, "address", "") == address
    }
    try:
        definition = ViewDefinition(ViewName("", name), _only_query(text, connector))
        named = {each.key for each in mentioned(text, connector)}
        whole = with_views(
            definition.query, [each.definition for each in alike.values()], connector
        )
        if others := [n for n in earlier if n not in alike and ViewName("", n).key in named]:
            raise _mixed(name, others[0])
        query = SourceQuery(address, whole, definition, feed)
    except SourceError as error:
        raise ConfigError(f"View {name} is wrong. {str(error).rstrip('.')}.", key="sql") from error
    outline = query.outline
    key = outline.key if key is None else tuple(key)
    _check_names(name, [column.name for column in outline.columns], key)
    sources = tuple(ViewSource(feed, table) for table in outline.tables or [NO_TABLE])
    edition = json.dumps(["source", query.text, key, sources])
    return View(
        detail=blake2b(edition.encode(), digest_size=8).hexdigest(),
        queries=((name, query.text),),
        text=dedent(text).strip(),
        sources=sources,
        names=frozenset(),
        has_star=False,
        key=key,
        refresh_ms=(refresh_ms or REFRESH_MS) if outline.varying else None,
        origin=query,
    )


def _only_query(text: str, connector: str) -> str:
    """Return a query without its semicolon. Raises `SourceError`, `ConfigError`."""
    lexemes = [*lexemes_in(text, connector)]
    ends = [lexeme for lexeme in lexemes if lexeme.word == ";"]
    if ends not in ([], lexemes[-1:]) or len(ends) == len(lexemes):
        raise SourceError("Give one query")
    return text[: ends[0].start] if ends else text


def _check_names(view: str, names: Sequence[str], key: Sequence[str]) -> None:
    problem = ""
    if twice := [name for name in names if names.count(name) > 1]:
        problem = f"has two columns called {twice[0]}; rename one with AS."
    elif missing := [name for name in key if name not in names]:
        problem = (
            f"has no column {missing[0]!r} for its key; {hint_with_choices(missing[0], names)}"
        )
    elif not names or (not key and GENERATED_KEY in names):
        problem = f"needs a column, and none that is called {GENERATED_KEY}."
    if problem:
        raise ConfigError(f"View {view} {problem}", key="sql")
