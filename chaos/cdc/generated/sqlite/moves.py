"""The tables and moves of SQLite."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.names import quoted
from chaos.cdc.generated.statements import MARKS, Moves

if TYPE_CHECKING:
    from chaos.cdc.generated.statements import Statements, Story, Table

MOVES: Final = Moves("keys", "no-keys", "generated")
_ANY: Final = ("1", "1.0", "'1'", "x'31'", "''", "'A'", "'a'", "1e999", "9223372036854775807")
_VALUES: Final = dict.fromkeys(("", "text", "real", "blob", "numeric"), _ANY)


def _create_table(story: Story, name: str) -> Statements:
    kind = story.pick(list(_VALUES))
    key, options = "PRIMARY KEY (id)", ""
    if story.uses("keys", 0.8):
        key = story.one_of(
            "PRIMARY KEY (k, id)", "PRIMARY KEY (k COLLATE NOCASE)", f"{key}, UNIQUE (k)"
        )
        options = story.one_of("", "WITHOUT ROWID")
    elif story.uses("no-keys", 0.7):
        key = story.one_of("UNIQUE (id)", "CHECK (1)")
    columns = (
        f"id INTEGER, k {kind}, n INT, {quoted(story.new_name('c'))} {story.pick(list(_VALUES))}"
    )
    if story.uses("generated", 0.8):
        columns += f", g AS (n + 1) {story.one_of('VIRTUAL', 'STORED')}"
    yield f"CREATE TABLE {name} ({columns}, {key}) {options}"
    story.reload_catalog()
    yield from (_insert(story, table, 12) for table in story.tables if table.sql == name)


def _insert(story: Story, table: Table, rows: int) -> str:
    columns = table.writable
    values = (", ".join(story.value(_VALUES, column) for column in columns) for _ in range(rows))
    names = ", ".join(quoted(column.name) for column in columns)
    conflict = story.one_of("IGNORE", "REPLACE")
    return f"INSERT OR {conflict} INTO {table.sql} ({names}) VALUES ({'), ('.join(values)})"


def _write(story: Story, table: Table | None = None) -> str:
    table = table or story.table()
    column = story.column(table)
    rows = f"{quoted(table.columns[0].name)} % 3 = {story.rng.randrange(3)}"
    change = f"{quoted(column.name)} = {story.value(_VALUES, column)}"
    return story.one_of(
        f"UPDATE OR {story.one_of('IGNORE', 'REPLACE')} {table.sql} SET {change} WHERE {rows}",
        f"DELETE FROM {table.sql} WHERE {rows}",
        _insert(story, table, 3),
        f"{_insert(story, table, 3)} ON CONFLICT DO UPDATE SET {change}",
    )


@MOVES.before()
def tables(story: Story) -> Statements:
    yield f"CREATE TABLE {MARKS} (id INTEGER PRIMARY KEY)"
    for _ in range(story.rng.randint(2, 3)):
        yield from _create_table(story, quoted(story.new_name("t")))


@MOVES.before("cascades")
def family(story: Story) -> Statements:
    yield "PRAGMA foreign_keys = ON"
    yield "CREATE TABLE parents (id INTEGER PRIMARY KEY)"
    yield (
        "CREATE TABLE children (id INTEGER PRIMARY KEY, parent INT REFERENCES parents"
        f" ON DELETE {story.one_of('CASCADE', 'SET NULL')} ON UPDATE CASCADE)"
    )
    yield f"INSERT INTO parents VALUES {', '.join(f'({n})' for n in range(1, 30))}"
    yield "INSERT INTO children SELECT id, id / 2 + 1 FROM parents"


@MOVES.always
def statement(story: Story) -> Statements:
    yield _write(story)


@MOVES.of("savepoints")
def savepoints(story: Story) -> Statements:
    yield "BEGIN IMMEDIATE"
    yield _write(story)
    yield "SAVEPOINT a"
    yield _write(story)
    yield story.one_of("ROLLBACK TO a", "RELEASE a")
    yield story.one_of("COMMIT", "COMMIT", "ROLLBACK")


@MOVES.of("tables", "names")
def create_or_drop(story: Story) -> Statements:
    old, new = story.table().sql, quoted(story.new_name("t"))
    if story.chance(0.5):
        yield f"DROP TABLE {old}"
    yield from _create_table(story, story.one_of(old, new))


@MOVES.of("renames", "names")
def rename(story: Story) -> Statements:
    table, new = story.table(), quoted(story.new_name("t"))
    yield f"ALTER TABLE {table.sql} RENAME TO {new}"
    yield _write(story, table._replace(sql=new))
    if story.chance(0.5):
        yield f"ALTER TABLE {story.one_of(new, story.table().sql)} RENAME TO {table.sql}"


@MOVES.of("columns")
def alter_columns(story: Story) -> Statements:
    table, new = story.table(), quoted(story.new_name("c"))
    old = quoted(story.column(table).name)
    change = story.one_of(f"ADD {new}", f"ADD {new} DEFAULT 7", f"RENAME {old} TO {new}")
    yield f"ALTER TABLE {table.sql} {change}"
    yield _write(story, table)


@MOVES.of("columns")
def drop_column(story: Story) -> Statements:
    table = story.table()
    last = quoted(table.columns[-1].name)
    old = story.one_of(last, quoted(story.column(table).name))
    yield f"ALTER TABLE {table.sql} DROP {old}"
    if story.chance(0.5):
        yield f"ALTER TABLE {table.sql} ADD {old} {story.one_of('', 'DEFAULT 7')}"
    yield _write(story, story.table())


@MOVES.of("indexes")
def unique_index(story: Story) -> Statements:
    """With it, `OR REPLACE` deletes rows that have another key."""
    table, index = story.table("n"), quoted(story.new_name("i"))
    yield f"DELETE FROM {table.sql} WHERE id NOT IN (SELECT min(id) FROM {table.sql} GROUP BY n)"
    yield f"CREATE UNIQUE INDEX {index} ON {table.sql} (n) {story.one_of('', 'WHERE id > 5')}"
    yield _insert(story, table, 6)
