"""Splits a statement of MySQL or MariaDB into tokens, by the rules of the server that ran it.

Comments are dropped. The content of an executable comment (`/*!40000 … */`) is not: a server that
skips one turns it into a plain comment before it logs the statement.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import islice
from typing import Final, NamedTuple

WORD = "word"
NAME = "name"
TEXT = "text"
SIGN = "sign"
"""The kinds of tokens. A word is a keyword, a number or a name without quotes. A name is a quoted
identifier, a text is a string literal, and a sign is an operator or punctuation."""
_ANSI_QUOTES = 1 << 2
_MSSQL = 1 << 10
_NO_BACKSLASH_ESCAPES = 1 << 20
"""Bits of `sql_mode`."""
_OPENERS: Final = ("'", '"', "`", "/*")


class Dialect(NamedTuple):
    """The settings that determine the tokens of a statement.

    sql_mode: the bits of its session's modes.
    """

    is_mariadb: bool = False
    sql_mode: int = 0


class SqlToken(NamedTuple):
    """A token of SQL.

    value: without quotes.
    keyword: a word in capitals, or a sign; otherwise empty.
    """

    kind: str
    value: str
    keyword: str = ""


_END: Final = SqlToken(SIGN, "")


class NotUnderstood(Exception):
    """A statement does not have the expected form."""


def tokens(sql: str, dialect: Dialect) -> Iterator[SqlToken]:
    """Yield the tokens of a statement. Raises `NotUnderstood` at an open quote or comment."""
    is_executable = False
    offset = 0
    pattern = _pattern(dialect)
    while match := pattern.match(sql, offset):
        kind = match.lastgroup
        value = match[0]
        offset = match.end()
        if kind == "executable":
            is_executable = True
        elif is_executable and value == "*" and sql.startswith("/", offset):
            is_executable = False
            offset = offset + 1
        elif kind in (NAME, TEXT):
            yield SqlToken(kind, value[1:-1].replace(value[-1] * 2, value[-1]))
        elif value in _OPENERS:
            raise NotUnderstood
        elif kind in (WORD, SIGN):
            yield SqlToken(kind, value, value.upper() if value.isascii() else "")


@cache
def _pattern(dialect: Dialect) -> re.Pattern[str]:
    def quoted(quote: str, *, escapes: bool) -> str:
        inside = rf"[^{quote}\\]++|\\." if escapes else f"[^{quote}]++"
        return f"{quote}(?:{inside}|{quote}{quote})*+{quote}"

    escapes = not dialect.sql_mode & _NO_BACKSLASH_ESCAPES
    names = [quoted("`", escapes=False)]
    texts = [quoted("'", escapes=escapes)]
    if dialect.sql_mode & _ANSI_QUOTES:
        names.append(quoted('"', escapes=False))
    else:
        texts.append(quoted('"', escapes=escapes))
    if dialect.is_mariadb and dialect.sql_mode & _MSSQL:
        names.append(r"\[(?:[^\]]++|\]\])*+\]")
    kinds = {
        "executable": rf"/\*{'M?' if dialect.is_mariadb else ''}!(?:\d{{5,6}})?",
        "space": r"[\0- ]++|/\*.*?\*/|(?:#|--(?![!-~\x80-\U0010ffff]))[^\n]*+",
        WORD: r"[\w$\x80-\U0010ffff]++",
        NAME: "|".join(names),
        TEXT: "|".join(texts),
        SIGN: r"/\*|.",
    }
    return re.compile("|".join(f"(?P<{kind}>{form})" for kind, form in kinds.items()), re.S | re.A)


class Name(NamedTuple):
    """The name of a table, view or routine, with its database."""

    database: str
    name: str

    def __str__(self) -> str:
        return f"{self.database}.{self.name}"


class TokenCursor:
    """Reads tokens from left to right, and only as far as needed.

    database: the database of names without one.
    """

    def __init__(self, source: Iterable[SqlToken], database: str) -> None:
        self._source = iter(source)
        self.database = database
        self._tokens: list[SqlToken] = []
        self._index = 0

    def __bool__(self) -> bool:
        return self.peek() is not _END

    def peek(self, ahead: int = 0) -> SqlToken:
        """Return a token without passing it; an empty one after the end."""
        index = self._index + ahead
        self._tokens += islice(self._source, max(0, index + 1 - len(self._tokens)))
        return self._tokens[index] if index < len(self._tokens) else _END

    def next(self) -> SqlToken:
        """Pass a token, and return it."""
        token = self.peek()
        self._index += 1
        return token

    def take(self, *phrases: str) -> str:
        """Pass the first of these sequences of keywords that follows, and return it; else ""."""
        for phrase in phrases:
            words = phrase.split()
            if all(self.peek(ahead).keyword == word for ahead, word in enumerate(words)):
                self._index += len(words)
                return phrase
        return ""

    def skip(self, *phrases: str) -> None:
        """Pass any number of these phrases."""
        while self.take(*phrases):
            pass

    def seek(self, *phrases: str) -> str:
        """Pass everything up to and with one of these phrases outside of parentheses, and return
        it; "" at the end."""
        while self:
            if phrase := self.take(*phrases):
                return phrase
            self.group()
        return ""

    def group(self) -> list[SqlToken]:
        """Pass a token, or a pair of parentheses with their content. Returns what was passed."""
        start = self._index
        depth = 0
        while self:
            depth += {"(": 1, ")": -1}.get(self.next().keyword, 0)
            if depth <= 0:
                break
        return self._tokens[start : self._index]

    def parts(self) -> Iterator[TokenCursor]:
        """Pass the rest, and yield its parts between commas."""
        while self:
            start = self._index
            has_comma = bool(self.seek(","))
            yield TokenCursor(self._tokens[start : self._index - has_comma], self.database)

    def rest(self) -> list[SqlToken]:
        """Return the tokens that follow, without passing them."""
        self._tokens += self._source
        return self._tokens[self._index :]

    def has(self, *keywords: str) -> bool:
        """Whether one of these keywords follows anywhere."""
        return any(token.keyword in keywords for token in self.rest())

    def identifier(self) -> str:
        """Pass a name without a database. Raises `NotUnderstood`."""
        token = self.next()
        if token.kind not in (WORD, NAME):
            raise NotUnderstood
        return token.value

    def name(self) -> Name:
        """Pass a name, which may have a database. Raises `NotUnderstood`."""
        self.take(".")
        first = self.identifier()
        return Name(first, self.identifier()) if self.take(".") else Name(self.database, first)

    def names(self) -> Iterator[tuple[Name, bool]]:
        """Pass the rest, and yield all that may be names, each with whether it is called."""
        while self:
            if self.peek().kind in (WORD, NAME) and (
                self.peek(1).keyword != "." or self.peek(2).kind in (WORD, NAME)
            ):
                yield self.name(), self.peek().keyword == "("
            else:
                self.next()
