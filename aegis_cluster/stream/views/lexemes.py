"""Splits SQL into words, names, texts and signs, to find where statements and their heads end."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from aegis_cluster.errors import ConfigError
from aegis_cluster.schemas.catalog import MYSQL, POSTGRES, SQLITE

_WORD: Final = r"(?P<word>[\w$\x80-\x9f\xa1-\U0010ffff]+)"
_ESCAPED: Final = r"'(?:[^'\\]|\\.|'')*+'"
_PLAIN: Final = r"'(?:[^']|'')*+'"
_QUOTED: Final = r'"(?:[^"]|"")*+"'
_TICKED: Final = r"`(?:[^`]|``)*+`"
_FORMS: Final = {
    POSTGRES: (
        r"(?P<blank>--[^\n]*|(?m:^)\\[^\n]*)"
        rf"|(?P<text>[eE]{_ESCAPED}|{_PLAIN}|(?P<tag>\$(?:[^\W\d]\w*)?\$).*?(?P=tag))"
        rf"|(?P<name>{_QUOTED})"
    ),
    MYSQL: (
        r"(?P<blank>(?:#|--(?=\s|$))[^\n]*)"
        rf'|(?P<text>{_ESCAPED}|"(?:[^"\\]|\\.|"")*+")|(?P<name>{_TICKED})'
    ),
    SQLITE: rf"(?P<blank>--[^\n]*)|(?P<text>{_PLAIN})|(?P<name>{_QUOTED}|{_TICKED}|\[[^\]]*\])",
}
_PATTERNS: Final = {
    connector: re.compile(
        rf"(?P<space>[ \t\r\n\f]+)|(?P<comment>/\*)|{form}|{_WORD}|(?P<sign>.)", re.DOTALL
    )
    for connector, form in _FORMS.items()
}
_COMMENT_SIGN: Final = re.compile(r"/\*|\*/")
_COPIED_ROWS: Final = re.compile(r"(?<= FROM stdin;)\r?\n.*?^\\\.", re.DOTALL | re.MULTILINE)
_CONDITIONAL: Final = re.compile(r"/\*!\d*")


class Lexeme(NamedTuple):
    """The smallest part of a statement. A `name` is an identifier in quotes."""

    kind: Literal["word", "name", "text", "sign"]
    text: str
    start: int

    @property
    def end(self) -> int:
        return self.start + len(self.text)

    @property
    def word(self) -> str:
        """A keyword or a sign in lower case; empty for what is in quotes."""
        return self.text.lower() if self.kind in ("word", "sign") else ""

    @property
    def identifier(self) -> str:
        """The name that it spells; empty for texts and signs."""
        if self.kind == "name":
            quote = self.text[-1]
            return self.text[1:-1].replace(2 * quote, quote)
        return self.text if self.kind == "word" else ""


def lexemes_in(text: str, connector: str) -> Iterator[Lexeme]:
    """Yield all but comments, and the commands and rows of psql. Raises `ConfigError`.

    connector: the kind of database. DuckDB's SQL counts as PostgreSQL's.
    """
    pattern = _PATTERNS[connector]
    at = 0
    is_conditional = False
    while found := pattern.match(text, at):
        kind = found.lastgroup
        at = found.end()
        if kind == "comment" and connector == MYSQL and (head := _CONDITIONAL.match(text, at - 2)):
            is_conditional = True  # the server runs what such a comment contains
            at = head.end()
        elif kind == "comment":
            at = _comment_end(text, found.start(), is_nested=connector == POSTGRES)
        elif is_conditional and text.startswith("*/", found.start()):
            is_conditional = False
            at += 1
        elif kind == "sign" and found[0] in "'\"":
            raise _unended(text, found.start())
        elif kind in ("word", "name", "text", "sign"):
            yield Lexeme(kind, found[0], found.start())  # type: ignore[arg-type]
            if found[0] == ";" and (rows := _COPIED_ROWS.match(text, at)):
                at = rows.end()


def line_of(text: str, offset: int) -> int:
    return text.count("\n", 0, offset) + 1


def _comment_end(text: str, start: int, *, is_nested: bool) -> int:
    depth = 1
    for sign in _COMMENT_SIGN.finditer(text, start + 2):
        depth += is_nested if sign[0] == "/*" else -1
        if not depth:
            return sign.end()
    raise _unended(text, start)


def _unended(text: str, start: int) -> ConfigError:
    line = line_of(text, start)
    return ConfigError(f"a comment or a string from line {line} on has no end; close it.")


def quoted_name(name: str, connector: str) -> str:
    quote = "`" if connector == MYSQL else '"'
    return quote + name.replace(quote, 2 * quote) + quote
