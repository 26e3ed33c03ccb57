"""Reads the views of a file, as people write it and as pg_dump, mysqldump and sqlite3 print it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.schemas.catalog import POSTGRES
from aegis_cluster.stream.views.definitions import ViewDefinition, ViewIndex, ViewName, spelled
from aegis_cluster.stream.views.lexemes import Lexeme, lexemes_in, line_of

_IGNORED: Final = frozenset({
    "alter", "analyze", "begin", "comment", "commit", "copy", "delete", "grant", "insert", "lock",
    "pragma", "refresh", "reset", "revoke", "security", "start", "unlock", "use", "vacuum", "end",
    "change",
})  # fmt: skip
"""The first words of statements that say nothing about a view's rows."""
_OTHER_OBJECTS: Final = frozenset({
    "aggregate", "cast", "collation", "database", "domain", "event", "extension", "function",
    "operator", "policy", "procedure", "publication", "role", "rule", "schema", "search",
    "sequence", "server", "statistics", "subscription", "table", "trigger", "type", "user",
    "wrapper", "language", "method", "conversion", "transform",
})  # fmt: skip
_WITH_BODIES: Final = frozenset({"function", "procedure", "trigger", "event"})
_BEFORE_VIEW: Final = frozenset({"or", "replace", "materialized", "recursive", "temp", "temporary"})
_ENDINGS: Final = (
    "with data", "with no data", "with check option", "with cascaded check option",
    "with local check option",
)  # fmt: skip
_HEAD_MAX: Final = 24


def definitions_in(
    text: str, connector: str = POSTGRES, *, lowers_names: bool = False
) -> list[ViewDefinition]:
    """Return the views of a file, in its order. Raises `ConfigError`, which names the line.

    connector: the kind of database in whose SQL it is.
    lowers_names: names without quotes are in lower case, as in PostgreSQL.
    """
    views: dict[ViewName, ViewDefinition] = {}
    for lexemes in _statements(text, connector):
        statement = _FileStatement(text, lexemes, lowers_names)
        try:
            statement.apply(views)
        except IndexError:
            raise statement.unknown() from None
    if not views:
        raise ConfigError("it has no CREATE MATERIALIZED VIEW statement.")
    return [*views.values()]


def _statements(text: str, connector: str) -> Iterator[list[Lexeme]]:
    lexemes: list[Lexeme] = []
    is_skipping = False  # mysqldump has triggers and routines after `DELIMITER ;;`
    skipped_to = 0
    for lexeme in lexemes_in(text, connector):
        if lexeme.start < skipped_to:
            continue
        begins_line = text[lexeme.start - 1 : lexeme.start] in ("", "\n")
        if lexeme.word == "delimiter" and begins_line and not lexemes:
            rest = text[lexeme.end :].partition("\n")[0]
            is_skipping = rest.strip() != ";"
            skipped_to = lexeme.end + len(rest)
        elif is_skipping:
            continue
        elif lexeme.word != ";" or _is_in_body(lexemes):
            lexemes.append(lexeme)
        elif lexemes:
            yield lexemes
            lexemes = []
    if lexemes:
        yield lexemes


def _is_in_body(lexemes: Sequence[Lexeme]) -> bool:
    """Whether a semicolon after these is within the BEGIN and END of a trigger or a function."""
    if not lexemes or lexemes[0].word != "create" or _object_of(lexemes) not in _WITH_BODIES:
        return False
    words = [lexeme.word for lexeme in lexemes]
    return "begin" in words and words[-2:] not in ([";", "end"], ["atomic", "end"])


def _object_of(lexemes: Sequence[Lexeme]) -> str:
    """Return the word for what a CREATE or a DROP is about."""
    words = (lexeme.word for lexeme in lexemes[:_HEAD_MAX])
    return next((word for word in words if word in {"view", "index", *_OTHER_OBJECTS}), "")


@dataclass
class _FileStatement:
    """Reads one statement from left to right. Its methods raise `IndexError` at an early end."""

    text: str
    lexemes: list[Lexeme]
    lowers_names: bool
    at: int = 0

    def apply(self, views: dict[ViewName, ViewDefinition]) -> None:
        words = [lexeme.word for lexeme in self.lexemes[:_HEAD_MAX]]
        object_kind = _object_of(self.lexemes)
        if words[0] == "create" and object_kind == "view":
            self._create(views, words[1 : words.index("view")])
        elif words[0] == "create" and object_kind == "index":
            self._index(views, is_unique="unique" in words[:2])
        elif words[0] == "drop" and object_kind == "view":
            self._skip_past("view")
            self._accept("if", "exists")
            views.pop(self._name().key, None)
            while self._accept(","):
                views.pop(self._name().key, None)
        elif words[0] == "set":
            self._check_setting(words)
        elif words[0] in ("create", "drop") and object_kind:
            return
        elif words[0] not in _IGNORED and words[:2] != ["select", "pg_catalog"]:
            raise self.unknown()

    def unknown(self) -> ConfigError:
        if any("\N{NO-BREAK SPACE}" in lexeme.word for lexeme in self.lexemes[:_HEAD_MAX]):
            return self._error("has a no-break space; write a plain one")
        return self._error("is no CREATE MATERIALIZED VIEW name AS SELECT …")

    def _error(self, problem: str) -> ConfigError:
        return ConfigError(f"line {line_of(self.text, self.lexemes[0].start)} {problem}.")

    def _check_setting(self, words: list[str]) -> None:
        if {"search_path", "timezone", "zone"} & {*words}:
            raise self._error(
                "has a setting that would change what the views mean. Give it in the source's"
                " address instead, as in ?options=-csearch_path%3Dsales"
            )

    # ---- views

    def _create(self, views: dict[ViewName, ViewDefinition], before: list[str]) -> None:
        is_mysql = {"algorithm", "definer", "sql"} & {*before}
        if not (is_mysql or _BEFORE_VIEW.issuperset(before)):
            raise self.unknown()
        self._skip_past("view")
        self._accept("if", "not", "exists")
        name = self._name()
        columns = self._names() if self._accept("(") else ()
        self._skip_past("as")
        for ending in map(str.split, _ENDINGS):
            if [lexeme.word for lexeme in self.lexemes[-len(ending) :]] == ending:
                del self.lexemes[-len(ending) :]
        query = self._rest()
        if name.key in views and "replace" not in before:
            raise self._error(f"creates {name.name} again; give it another name")
        views[name.key] = ViewDefinition(
            name, query, columns, "materialized" in before, is_recursive="recursive" in before
        )

    def _index(self, views: dict[ViewName, ViewDefinition], *, is_unique: bool) -> None:
        self._skip_past("index")
        self._accept("concurrently")
        self._accept("if", "not", "exists")
        name = "" if self.lexemes[self.at].word == "on" else self._name().name
        self._skip_past("on")
        self._accept("only")
        table = self._name()
        if found := [view for view in views.values() if view.is_called(table)]:
            index = ViewIndex(name, self._rest(), self._plain_columns() if is_unique else ())
            views[found[0].name.key] = replace(found[0], indexes=(*found[0].indexes, index))

    def _plain_columns(self) -> tuple[str, ...]:
        """Return the columns of an index; none if it has expressions or a condition."""
        self._skip_past("(")
        rest = self.lexemes[self.at :]
        signs = {lexeme.word for lexeme in rest[1:-1:2]}
        if len(rest) % 2 or not signs <= {","} or not all(each.identifier for each in rest[::2]):
            return ()
        return self._names()

    # ---- words

    def _accept(self, *words: str) -> bool:
        ahead = tuple(lexeme.word for lexeme in self.lexemes[self.at : self.at + len(words)])
        self.at += len(words) * (ahead == words)
        return ahead == words

    def _skip_past(self, word: str) -> None:
        while self.lexemes[self.at].word != word:
            self.at += 1
        self.at += 1

    def _identifier(self) -> str:
        lexeme = self.lexemes[self.at]
        self.at += 1
        if not lexeme.identifier:
            raise self.unknown()
        return spelled(lexeme, lowers_names=self.lowers_names)

    def _name(self) -> ViewName:
        parts = ["", self._identifier()]
        while self._accept("."):
            parts.append(self._identifier())
        if self.lexemes[self.at : self.at + 1] and self.lexemes[self.at].word == "-":
            raise self._error("has a name with a hyphen; put it in quotes")
        return ViewName(*parts[-2:])

    def _names(self) -> tuple[str, ...]:
        names = [self._identifier()]
        while self._accept(","):
            names.append(self._identifier())
        self._skip_past(")")
        return tuple(names)

    def _rest(self) -> str:
        return self.text[self.lexemes[self.at].start : self.lexemes[-1].end]
