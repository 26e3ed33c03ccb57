"""Comments, texts and quoted names end where each database ends them."""

from __future__ import annotations

import pytest

from aegis_cluster.schemas.catalog import MYSQL, POSTGRES, SQLITE
from aegis_cluster.stream.views.lexemes import lexemes_in


@pytest.mark.parametrize(
    ("text", "in_postgres", "in_mysql", "in_sqlite"),
    [
        ("/* /* */ a */ b", "b", "a b", "a b"),
        ("/*!50001 a */ b", "b", "a b", "b"),
        ("--a\nb", "b", "a b", "b"),
        ("# a\nb", "a b", "b", "a b"),
        ("'\\' a -- '\nb", "a b", "b", "a b"),
        ("[a] `b`", "a b", "a", ""),
    ],
)
def test_the_words_outside_of_comments_and_quotes(text, in_postgres, in_mysql, in_sqlite):
    for connector, wanted in {POSTGRES: in_postgres, MYSQL: in_mysql, SQLITE: in_sqlite}.items():
        words = [lexeme.text for lexeme in lexemes_in(text, connector) if lexeme.kind == "word"]
        assert words == wanted.split(), connector
