"""Reads a file of `CREATE MATERIALIZED VIEW` statements. DuckDB's parser lacks these words, so its
tokens show where each query begins and ends."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple

import duckdb

from aegis_cluster.errors import ConfigError
from aegis_cluster.query.trees import tree_of
from aegis_cluster.stream.views.syntax import parser

_HEAD: Final = re.compile(
    r'create (?:or replace )?materialized view (?:if not exists )?("[^"]+"|[^\s"]+) as ',
    re.IGNORECASE,
)
_TOKEN: Final = re.compile(rb'"(?:[^"]|"")*"|[\w\x80-\xff$]+|\S')
_HEAD_TOKENS_MAX: Final = 11


class _Token(NamedTuple):
    start: int
    text: str


def views_in(text: str) -> dict[str, str]:
    """Return the query of each view, by name. Raises `ConfigError`, which names the line."""
    data = text.encode()
    views: dict[str, str] = {}
    for tokens, end in _statements(text):
        line = data.count(b"\n", 0, tokens[0].start) + 1
        words = " ".join(token.text for token in tokens[:_HEAD_TOKENS_MAX])
        if (head := _HEAD.match(words)) is None:
            if "\N{NO-BREAK SPACE}" in words:
                raise ConfigError(f"line {line} has a no-break space; write a plain one.")
            raise ConfigError(f"line {line} is no CREATE MATERIALIZED VIEW name AS SELECT ….")
        name = head[1].strip('"')
        if name.lower() in map(str.lower, views):
            raise ConfigError(f"line {line} creates {name} again; give it another name.")
        if [token.text.lower() for token in tokens[-2:]] == ["with", "data"]:
            end = tokens[-2].start
        before = head[0].count(" ") - head[1].count(" ")
        views[name] = data[tokens[before].start : end].decode().strip()
    if not views:
        raise ConfigError("it has no CREATE MATERIALIZED VIEW statement.")
    return views


def _statements(text: str) -> Iterator[tuple[list[_Token], int]]:
    """Yield the tokens of each statement, without comments, and the offset of its end."""
    data = text.encode()
    tokens: list[_Token] = []
    ended_at = 0
    for (start, kind), (end, _) in pairwise([*duckdb.tokenize(text), (len(data), None)]):
        word = _TOKEN.match(data, start, end)
        if kind == duckdb.token_type.comment or word is None:
            continue
        if word[0] != b";":
            tokens.append(_Token(start, word[0].decode()))
            continue
        if tokens:
            yield tokens, start
        tokens = []
        ended_at = word.end()
    if tokens:
        yield tokens, len(data)
    elif tree_of(parser(), data[ended_at:].decode())["error"]:  # the tokens end there in silence
        line = data.count(b"\n", 0, ended_at) + 1
        raise ConfigError(f"a comment or a text from line {line} on has no end; close it.")
