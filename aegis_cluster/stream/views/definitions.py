"""Finds which views a query reads, and puts their definitions into its WITH."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from aegis_cluster.errors import ConfigError
from aegis_cluster.stream.views.lexemes import Lexeme, lexemes_in, quoted_name

_USUAL_SCHEMAS: Final = ("", "public", "main")
_BEFORE_TABLES: Final = frozenset({"from", "join", "straight_join", "table", ",", "("})
_LOWER_CASE: Final = str.maketrans("ABCDEFGHIJKLMNOPQRSTUVWXYZ", "abcdefghijklmnopqrstuvwxyz")


class ViewName(NamedTuple):
    """The name of a view or a table. Its schema is empty unless it is written."""

    schema: str
    name: str

    @property
    def key(self) -> ViewName:
        """The name in a form that is equal for all spellings."""
        schema = self.schema.lower()
        return ViewName("" if schema in _USUAL_SCHEMAS else schema, self.name.lower())


class ViewIndex(NamedTuple):
    """An index of a view.

    rest: what follows the view's name in its statement.
    unique_columns: those of a unique index, if it has nothing else.
    """

    name: str
    rest: str
    unique_columns: tuple[str, ...] = ()


@dataclass(frozen=True)
class ViewDefinition:
    """A view, as it was written.

    columns: the names in a list after its own.
    """

    name: ViewName
    query: str
    columns: tuple[str, ...] = ()
    is_materialized: bool = True
    indexes: tuple[ViewIndex, ...] = ()
    is_recursive: bool = False

    def is_called(self, name: ViewName) -> bool:
        return self.name.key == name.key

    def as_materialized(self) -> ViewDefinition:
        return replace(self, is_materialized=True)


def spelled(lexeme: Lexeme, *, lowers_names: bool) -> str:
    is_lowered = lowers_names and lexeme.kind == "word"
    return lexeme.identifier.translate(_LOWER_CASE) if is_lowered else lexeme.identifier


class _Mention(NamedTuple):
    """A name that may be that of a table, with its position in a query."""

    name: ViewName
    start: int
    end: int


def _mentions(query: str, connector: str) -> Iterator[_Mention]:
    nothing = Lexeme("sign", "", 0)
    lexemes = [nothing, *lexemes_in(query, connector), nothing, nothing]
    for before, first, after, second in zip(*(lexemes[at:] for at in range(4)), strict=False):
        if not first.identifier or before.word == ".":
            continue
        if after.word == "." and second.identifier:
            name = ViewName(first.identifier, second.identifier)
            yield _Mention(name, first.start, second.end)
        elif before.word in _BEFORE_TABLES and after.word not in ("(", "."):
            yield _Mention(ViewName("", first.identifier), first.start, first.end)


def mentioned(query: str, connector: str) -> list[ViewName]:
    """Return the names that a query may read, among others."""
    return [*dict.fromkeys(mention.name for mention in _mentions(query, connector))]


class Definitions:
    """Some views, of which each may read others.

    A name in a query means an earlier view. It also means a later one that is plain or has a
    schema, since dumps list those in any order. Otherwise it means a table.
    """

    def __init__(self, views: Sequence[ViewDefinition], connector: str) -> None:
        self._views = views
        self._connector = connector

    def read_by(self, view: ViewDefinition) -> list[ViewDefinition]:
        """Return the views that its own query names."""
        found = (self._meant(view, name) for name in mentioned(view.query, self._connector))
        return [*dict.fromkeys(filter(None, found))]

    def _meant(self, reader: ViewDefinition, name: ViewName) -> ViewDefinition | None:
        place = self._views.index(reader)
        for number, view in enumerate(self._views):
            is_dumped = bool(view.name.schema) or not view.is_materialized
            is_visible = number < place or (number > place and is_dumped)
            if is_visible and view.is_called(name) and not self._is_its_table(view, name):
                return view
        return None

    def _is_its_table(self, view: ViewDefinition, name: ViewName) -> bool:
        """Whether `public.orders` is the table that a view `orders` is named after."""
        if view.name.schema or not name.schema:
            return False
        return any(map(view.is_called, mentioned(view.query, self._connector)))

    def in_order(
        self, views: Sequence[ViewDefinition], known: Sequence[ViewDefinition] = ()
    ) -> list[ViewDefinition]:
        """Return some views and all that they read, each after its inputs.

        known: views to leave out, with what only they read.
        """
        found = {*known}
        ordered = []

        def add(view: ViewDefinition) -> None:
            if view not in found:  # in a circle, one of the names is that of a column
                found.add(view)
                for other in self.read_by(view):
                    add(other)
                ordered.append(view)

        for view in views:
            add(view)
        return ordered

    def whole_query(self, view: ViewDefinition, known: Sequence[ViewDefinition] = ()) -> str:
        """Return a query that has the definitions of the views that it reads. Raises `ConfigError`.

        known: views that need no definition, since they are known by their names.
        """
        inputs = self.in_order([view], known)[:-1]
        names = [each.name.name.lower() for each in inputs]
        if twice := [name for name in names if names.count(name) > 1]:
            raise ConfigError(f"View {view.name.name} reads two views called {twice[0]}.")
        query = self._own_query(view)
        if not inputs:
            return query
        named = (
            f"{self._quoted(each.name.name)} AS ({self._own_query(each)}\n)" for each in inputs
        )
        return f"WITH {', '.join(named)} SELECT * FROM ({query}\n) AS q"

    def _own_query(self, view: ViewDefinition) -> str:
        """Return a query that names views without their schemas, and has its columns' names."""
        query = view.query
        for name, start, end in reversed([*_mentions(query, self._connector)]):
            if name.schema and (other := self._meant(view, name)):
                query = query[:start] + self._quoted(other.name.name) + query[end:]
        if not view.columns:
            return query
        table = self._quoted(view.name.name if view.is_recursive else "aegis_columns")
        columns = ", ".join(map(self._quoted, view.columns))
        recursive = "RECURSIVE " * view.is_recursive
        return f"WITH {recursive}{table} ({columns}) AS ({query}\n) SELECT * FROM {table}"

    def _quoted(self, name: str) -> str:
        return quoted_name(name, self._connector)


def with_views(query: str, views: Sequence[ViewDefinition], connector: str) -> str:
    """Return a query that has the definitions of those views which it reads."""
    reader = ViewDefinition(ViewName("", ""), query)
    return Definitions([*views, reader], connector).whole_query(reader)
