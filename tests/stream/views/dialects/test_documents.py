"""Views that build JSON or lists are incremental, and have the real database's very text."""

from __future__ import annotations

import sqlite3
from contextlib import ExitStack
from random import Random

import pytest

from chaos.cdc.databases import run
from tests.needs import needs_postgres
from tests.stream.views.dialects.judging import (
    DATABASES,
    MARIADB,
    MYSQL,
    feed_rows,
    followed,
    plan_of,
)
from tests.stream.views.dialects.values import literal

pytestmark = pytest.mark.slow
NAMES = ["ann", "bob", "b", 'say "hi"', "a/b", "zz", "10", "", None]
NOTES = [*NAMES, "é😀", "two\nlines\t\x01", "Ann ", "\x7f\u2028"]
JOINED = "FROM users u LEFT JOIN posts p ON p.user_id = u.id GROUP BY u.id"
GROUPED = "FROM posts p GROUP BY user_id"
POSTGRES_VIEWS = [
    "SELECT id, row_to_json(u), to_jsonb(u.*), json_build_object('user', u) FROM users u",
    f"SELECT u.id, to_json(u), json_agg(p ORDER BY p.id), jsonb_agg(p ORDER BY p.id) {JOINED}",
    "SELECT u.id, coalesce(json_agg(json_build_object('id', p.id, 'price', p.price) ORDER BY p.id"
    f" DESC) FILTER (WHERE p.id IS NOT NULL), '[]') {JOINED}",
    "SELECT u.id, coalesce(jsonb_object_agg(p.name, p.note ORDER BY p.id)"
    f" FILTER (WHERE p.name IS NOT NULL), '{{}}') {JOINED}",
    f"SELECT user_id, jsonb_object_agg(id * 7, p), json_agg(DISTINCT name) {GROUPED}",
    f"SELECT user_id, json_object_agg(coalesce(note, '-'), price ORDER BY id)::jsonb {GROUPED}",
    f"SELECT user_id, json_object_agg(id, note ORDER BY name, id) {GROUPED}",
    "SELECT user_id, array_to_json(array_agg(row_to_json(p) ORDER BY id)) AS a,"
    f" to_jsonb(array_agg(p ORDER BY id)), to_json(array_agg(note ORDER BY id)) {GROUPED}",
    "SELECT id, json_build_object('name', name, 'posts', (SELECT coalesce(json_agg(x ORDER BY"
    " x.id), '[]') FROM (SELECT id, price AS \"the (price)\" FROM posts WHERE user_id = u.id) x))"
    " FROM users u",
    "SELECT id, (SELECT row_to_json(u) FROM users u WHERE u.id = p.user_id) FROM posts p",
    "SELECT id, (SELECT jsonb_agg(jsonb_build_object('by', u.name, 'note', p.note) ORDER BY p.id)"
    " FROM posts p WHERE p.user_id = u.id) FROM users u",
    "SELECT u.id, to_json(x) FROM users u LEFT JOIN (SELECT name, note FROM posts) x"
    " ON x.name IS NULL AND u.id < 2",
    f"WITH lists AS (SELECT user_id, jsonb_agg(note ORDER BY id) AS notes {GROUPED})"
    " SELECT u.id, jsonb_build_object('notes', coalesce(l.notes, '[]'), 'all', l)"
    " FROM users u LEFT JOIN lists l ON l.user_id = u.id",
    "SELECT json_agg(t ORDER BY n DESC, user_id) FROM (SELECT user_id, count(*) AS n,"
    f" avg(price), array_agg(id ORDER BY id) {GROUPED}) t",
]
OBJECTS = [
    "SELECT id, json_object('note', note, 'at', json_array(price, name)) AS x FROM posts",
    f"SELECT user_id, json_object('n', count(*), 'sum', sum(id), 'id', user_id) AS x {GROUPED}",
]
MYSQL_VIEWS = [
    *OBJECTS,
    f"SELECT u.id, group_concat(p.note ORDER BY p.id DESC SEPARATOR ' | ') AS x {JOINED}",
    f"SELECT user_id, group_concat(DISTINCT name ORDER BY name DESC) AS x {GROUPED}",
    f"SELECT user_id, group_concat(name, _utf8mb4': ', price ORDER BY name, id) AS x {GROUPED}",
    "SELECT id, (SELECT group_concat(p.id ORDER BY p.id SEPARATOR '') FROM posts p"
    " WHERE p.user_id = u.id) AS x FROM users u",
    f"SELECT user_id, json_object('all', group_concat(name ORDER BY id)) AS x {GROUPED}",
]
MARIADB_VIEWS = [
    f"SELECT user_id, json_arrayagg(note ORDER BY id) AS x {GROUPED}",
    "SELECT json_object('all', json_arrayagg(json_object('id', id, 'note', note) ORDER BY id DESC))"
    " AS x FROM posts",
]
ORDERED_SQLITE_VIEWS = [
    f"SELECT u.id, group_concat('-' || p.note, '; ' ORDER BY p.name DESC, p.id) AS x {JOINED}",
    "SELECT group_concat(DISTINCT user_id ORDER BY user_id), string_agg(id, '' ORDER BY id) AS y,"
    " json_group_array(DISTINCT name ORDER BY name) AS z FROM posts",
    "SELECT u.id, json_object('posts', json_group_array(json_object('price', p.price)"
    f" ORDER BY p.id) FILTER (WHERE p.id IS NOT NULL)) AS x {JOINED}",
    f"SELECT user_id, json_group_object(coalesce(name, '?'), note ORDER BY id) AS x {GROUPED}",
]
DEPENDS_ON_ORDER = "the order of a list without ORDER BY"
SORTED = "(SELECT id, name, price FROM posts ORDER BY user_id DESC, id DESC{}) t"
UNORDERED_TEXTS = [
    f"SELECT u.id, group_concat(p.id) AS x, count(*) AS n {JOINED}",
    f"SELECT user_id, group_concat(DISTINCT id % 3) AS x {GROUPED}",
    f"WITH l AS (SELECT user_id, group_concat(id) AS x {GROUPED})"
    " SELECT u.id, coalesce(l.x, 'none') AS x FROM users u LEFT JOIN l ON l.user_id = u.id",
    "SELECT group_concat(n) AS x FROM (SELECT id AS n FROM users UNION SELECT id FROM posts) t",
    f"SELECT group_concat(n) AS x FROM (SELECT count(*) AS n {GROUPED}) t",
    "SELECT id, (SELECT group_concat(p.id) FROM posts p WHERE p.user_id = u.id) AS x FROM users u",
]
UNORDERED_MYSQL = [
    *UNORDERED_TEXTS,
    f"SELECT user_id, json_arrayagg(json_object('id', id, 'note', note)) AS x {GROUPED}",
    f"SELECT user_id, json_objectagg(id, note) AS x, group_concat(note) AS y {GROUPED}",
]
UNORDERED = {
    "postgres": [
        f"SELECT u.id, json_agg(p), array_agg(p.id), string_agg(p.note, '; ') {JOINED}",
        f"SELECT u.id, coalesce(jsonb_agg(p.name) FILTER (WHERE p.id > 2), '[]') {JOINED}",
        f"SELECT user_id, json_object_agg(id, note), array_to_json(array_agg(p)) {GROUPED}",
        f"SELECT json_agg(t) FROM (SELECT user_id, json_agg(price) AS prices {GROUPED}) t",
        "SELECT json_agg(n) FROM (SELECT id AS n FROM users UNION SELECT id FROM posts) t",
        "SELECT json_agg(t), count(*) FROM (SELECT DISTINCT name FROM posts) t",
        "SELECT u.id, json_agg(x) FROM users u LEFT JOIN (SELECT user_id, name FROM posts) x"
        " ON x.user_id = u.id GROUP BY u.id",
    ],
    "mariadb": UNORDERED_MYSQL,
    "mysql": UNORDERED_MYSQL,
    "sqlite": [
        *UNORDERED_TEXTS,
        f"SELECT user_id, json_group_array(json_object('id', id, 'note', note)) AS x {GROUPED}",
        f"SELECT user_id, json_group_object(coalesce(name, '?'), id) AS x {GROUPED}",
    ],
}
IN_ORDER_OF_MYSQL = [
    f"SELECT group_concat(id) AS x, json_arrayagg(name) AS y FROM {SORTED.format(' LIMIT 5')}",
    f"SELECT group_concat(id) AS x FROM {SORTED.format('')}",
    "SELECT json_arrayagg(note) AS x, json_objectagg(id, price) AS y FROM posts",
    "SELECT group_concat(DISTINCT name) AS x FROM posts",
]
IN_ORDER = {
    "postgres": [
        f"SELECT json_agg(t), string_agg(name, ','), array_agg(id) FROM {SORTED.format('')}",
        f"WITH s AS (SELECT * FROM {SORTED.format(' LIMIT 5')}) SELECT jsonb_agg(s) FROM s",
        f"SELECT json_agg(t) FROM (SELECT user_id, count(*) {GROUPED} ORDER BY 2 DESC, 1) t",
        "SELECT json_agg(t) FROM (SELECT DISTINCT price FROM posts ORDER BY price DESC) t",
        "SELECT id, (SELECT json_agg(x) FROM (SELECT note FROM posts WHERE user_id = u.id"
        " ORDER BY id DESC) x) FROM users u",
    ],
    "mariadb": IN_ORDER_OF_MYSQL,
    "mysql": IN_ORDER_OF_MYSQL,
    "sqlite": [
        f"SELECT group_concat(id) AS x, json_group_array(name) AS y FROM {SORTED.format('')}",
        f"WITH s AS (SELECT * FROM {SORTED.format(' LIMIT 5')}) SELECT group_concat(id) FROM s",
        "SELECT group_concat(id) FROM (SELECT id FROM users UNION SELECT id FROM posts"
        " ORDER BY 1 DESC)",
        "SELECT json_group_array(note) FROM posts",
    ],
}


def shop(new_database, kind):
    address = new_database(kind)
    columns = "id integer PRIMARY KEY, name varchar(20), note text"
    price = "real" if kind == "sqlite" else "decimal(9, 2)"
    run(
        address,
        f"CREATE TABLE users ({columns}, gone integer)",
        "ALTER TABLE users DROP COLUMN gone",
        f"CREATE TABLE posts ({columns}, user_id integer, price {price})",
    )
    return address


def changes(rng, count):
    for _ in range(count):
        table = rng.choice(["users", "posts", "posts"])
        number = rng.randrange(4 if table == "users" else 12)
        row = [str(number), literal(rng.choice(NAMES)), literal(rng.choice(NOTES))]
        if table == "posts":
            row += [str(rng.randrange(3)), rng.choice(["10.50", "0", "-0.01", "3", "NULL"])]
        yield f"DELETE FROM {table} WHERE id = {number}"
        if rng.random() < 0.8:
            yield f"INSERT INTO {table} VALUES ({', '.join(row)})"


def tables_of(address):
    return {name: feed_rows(address, name) for name in ("users", "posts")}


def assert_incremental(address, queries, **comparing):
    rng = Random(1)
    with ExitStack() as opened:
        views = {query: opened.enter_context(followed(address, query)) for query in queries}
        assert {query: v.plan.way for query, v in views.items() if v.plan.view is None} == {}
        for count in (0, 30, 4, 4):
            run(address, "BEGIN", *changes(rng, count), "COMMIT")
            tables = tables_of(address)
            assert [
                query for query, view in views.items() if not view.check(tables, **comparing)
            ] == []


@pytest.mark.parametrize("kind", DATABASES)
def test_lists_without_an_order_have_the_items_of_the_source(new_database, kind):
    assert_incremental(shop(new_database, kind), UNORDERED[kind], in_any_order=True)


@pytest.mark.parametrize("kind", DATABASES)
def test_lists_keep_the_order_of_a_subquery_or_of_a_scan(new_database, kind):
    assert_incremental(shop(new_database, kind), IN_ORDER[kind])


def passes_its_guards(address, query):
    with followed(address, query) as view:
        return view.check(tables_of(address))


@needs_postgres()
def test_documents_of_postgres(new_database):
    assert_incremental(shop(new_database, "postgres"), POSTGRES_VIEWS)


@needs_postgres()
def test_postgres_computes_what_only_it_can_know(new_database):
    address = shop(new_database, "postgres")
    for result, reason in {
        "md5(string_agg(name, ''))": DEPENDS_ON_ORDER,
        "(SELECT md5(x) FROM (SELECT string_agg(name, '') AS x FROM users) u)": DEPENDS_ON_ORDER,
        "json_agg(name) OVER ()": "in a window",
        "jsonb_agg(DISTINCT to_jsonb(name))": "comparing values of the type jsonb",
        "array_agg(p ORDER BY id)": "an array of rows or documents",
    }.items():
        assert plan_of(address, f"SELECT {result} FROM posts p").way.endswith(reason)
    run(address, "INSERT INTO users VALUES (1, 'a', NULL), (2, 'a', NULL), (3, chr(27), 'x')")
    assert passes_its_guards(address, "SELECT jsonb_object_agg(name, note) FROM users WHERE id < 3")
    for query in (
        "SELECT jsonb_object_agg(name, id) FROM users WHERE id < 3",
        "SELECT json_object_agg(name, id) FROM users WHERE id < 3",
        "SELECT jsonb_object_agg(note, id) FROM users",
        "SELECT json_object_agg(note, id ORDER BY id) FROM users",
        "SELECT to_json(name) FROM users",
    ):
        assert not passes_its_guards(address, query), query


@pytest.mark.parametrize("kind", [MARIADB, MYSQL])
def test_documents_and_lists_of_mysql_also_as_the_server_shows_their_views(new_database, kind):
    address = shop(new_database, kind)
    queries = MYSQL_VIEWS + MARIADB_VIEWS * (kind == "mariadb")
    run(address, *(f"CREATE VIEW v{at} AS {query}" for at, query in enumerate(queries)))
    assert_incremental(address, [*queries, *(f"SELECT * FROM v{at}" for at in range(len(queries)))])


@pytest.mark.parametrize("kind", [MARIADB, MYSQL])
def test_mysql_computes_what_only_it_can_know(new_database, kind):
    address = shop(new_database, kind)
    run(address, "CREATE TABLE documents (id int PRIMARY KEY, body json)")
    for query, reason in {
        "left(group_concat(name), 1) FROM users": DEPENDS_ON_ORDER,
        "group_concat(DISTINCT name ORDER BY id) FROM users": "in the order of another value",
        "json_array(x) FROM (SELECT id > 1 AS x FROM users) u": "a truth value or a document",
        "json_array(coalesce(price, 0)) FROM posts": "a computed decimal",
        "json_array(body) FROM documents": "a document" if kind == "mariadb" else "column body",
    }.items():
        assert plan_of(address, f"SELECT {query}").way.endswith(reason)
    run(address, "INSERT INTO users VALUES (1, 'a', NULL), (2, 'A', repeat('é', 513))")
    run(address, "SET GLOBAL group_concat_max_len = 1024")
    try:
        assert passes_its_guards(address, "SELECT group_concat(name ORDER BY id) AS x FROM users")
        for call in ("note ORDER BY id", "DISTINCT name ORDER BY name", "id ORDER BY id % 0"):
            assert not passes_its_guards(address, f"SELECT group_concat({call}) AS x FROM users")
    finally:
        run(address, "SET GLOBAL group_concat_max_len = DEFAULT")


def test_documents_and_lists_of_sqlite(new_database):
    address = shop(new_database, "sqlite")
    has_orders = sqlite3.sqlite_version_info >= (3, 44)
    assert_incremental(address, OBJECTS + ORDERED_SQLITE_VIEWS * has_orders)
    for query, reason in {
        "substr(group_concat(name), 1, 1) FROM users": DEPENDS_ON_ORDER,
        "json_array(x) FROM (SELECT json_array(id) AS x FROM users)": "or a subquery",
    }.items():
        assert plan_of(address, f"SELECT {query}").way.endswith(reason)
