"""The moves of PostgreSQL: transactions, DDL, publications, and settings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from chaos.cdc.generated.postgres.schema import (
    DATABASE,
    OWN_TYPES,
    PUBLICATION,
    any_type,
    create_table,
    fill,
    insert,
    new_table,
    quoted,
    some_rows,
    write,
)
from chaos.cdc.generated.statements import MARKS, Moves

if TYPE_CHECKING:
    from chaos.cdc.generated.statements import Statements, Story

MOVES: Final = Moves("large-values")
_SETTINGS: Final = (
    "datestyle = 'German'", "timezone = 'Asia/Kolkata'", "intervalstyle = 'iso_8601'",
    "bytea_output = 'escape'", "extra_float_digits = -5", "search_path = other",
    "standard_conforming_strings = off", "default_transaction_isolation = 'serializable'",
    "client_encoding = 'LATIN1'", "array_nulls = off", "quote_all_identifiers = on",
    "enable_indexscan = off", "synchronous_commit = off", "row_security = off",
)  # fmt: skip
"""What the connector's sessions inherit."""


def _writes(story: Story) -> Statements:
    for _ in range(story.rng.randint(1, 3)):
        yield write(story)


def _end(story: Story) -> str:
    return "ROLLBACK" if story.chance(0.2) else "COMMIT"


# ---- the beginning


@MOVES.before()
def tables(story: Story) -> Statements:
    yield f"CREATE TABLE {MARKS} (id int PRIMARY KEY)"
    yield "CREATE SCHEMA other"
    yield from OWN_TYPES
    for _ in range(story.rng.randint(2, 3)):
        yield from create_table(story)


@MOVES.before("settings")
def settings(story: Story) -> Statements:
    for setting in story.rng.sample(_SETTINGS, 5):
        yield f"ALTER DATABASE {DATABASE} SET {setting}"


@MOVES.before("partitions")
def partitioned_table(story: Story) -> Statements:
    yield "CREATE TABLE parts (id int PRIMARY KEY, part text) PARTITION BY RANGE (id)"
    yield "CREATE TABLE low PARTITION OF parts FOR VALUES FROM (MINVALUE) TO (10)"
    yield "CREATE TABLE middle (part text, id int PRIMARY KEY)"
    yield "ALTER TABLE parts ATTACH PARTITION middle FOR VALUES FROM (10) TO (20)"
    yield "CREATE TABLE rest PARTITION OF parts DEFAULT"
    yield from fill(story, '"public"."parts"')


@MOVES.before("cascades")
def family(story: Story) -> Statements:
    action = story.one_of("CASCADE", "SET NULL")
    yield "CREATE TABLE parents (id int PRIMARY KEY, parent int)"
    yield (
        "CREATE TABLE children (id int PRIMARY KEY,"
        f" parent int REFERENCES parents ON DELETE {action} ON UPDATE CASCADE)"
    )
    yield "INSERT INTO parents SELECT n, 1 FROM generate_series(1, 29) n"
    yield "INSERT INTO children SELECT n, n / 2 + 1 FROM generate_series(1, 20) n"


@MOVES.before("publications")
def publication_of_an_administrator(story: Story) -> Statements:
    listed = f"TABLE {MARKS}, {story.table('n').sql}"
    if story.chance(0.6):
        what = story.one_of("ALL TABLES", "TABLES IN SCHEMA public, other", listed)
    else:
        story.causes.append("the publication leaves something out")
        what = story.one_of(
            f"{listed} (id, n)",
            f"{listed} WHERE (id > 10)",
            "ALL TABLES WITH (publish = 'insert, update')",
            "ALL TABLES WITH (publish_via_partition_root = true)",
            "ALL TABLES WITH (publish_generated_columns = stored)",
        )
    yield f"CREATE PUBLICATION {PUBLICATION} FOR {what}"


# ---- transactions


@MOVES.always
def statement(story: Story) -> Statements:
    yield write(story)


@MOVES.always
def transaction(story: Story) -> Statements:
    yield "BEGIN"
    yield from _writes(story)
    yield _end(story)


@MOVES.of("savepoints")
def savepoints(story: Story) -> Statements:
    yield "BEGIN"
    for name in "ab":
        yield from _writes(story)
        yield f"SAVEPOINT {name}"
    yield story.one_of(write(story), f"TRUNCATE {story.table().sql} CASCADE")
    yield f"{story.one_of('ROLLBACK TO', 'ROLLBACK TO', 'RELEASE')} {story.one_of('a', 'b')}"
    yield write(story)
    yield _end(story)


@MOVES.of("large-transactions")
def streamed_transaction(story: Story) -> Statements:
    """The server sends it before it ends, with a part that is rolled back."""
    yield "CREATE TABLE IF NOT EXISTS bulk (id int PRIMARY KEY, filling text)"
    yield "BEGIN"
    yield write(story)
    yield "SAVEPOINT a"
    yield (
        f"INSERT INTO bulk SELECT n, repeat('{story.rng.randrange(10)}', 1900) FROM"
        " generate_series(1, 40) n ON CONFLICT (id) DO UPDATE SET filling = excluded.filling"
    )
    yield write(story)
    yield story.one_of("ROLLBACK TO a", "RELEASE a")
    yield write(story)
    yield _end(story)


@MOVES.of("two-phase")
def prepared_transaction(story: Story) -> Statements:
    yield "BEGIN"
    yield from _writes(story)
    yield "PREPARE TRANSACTION 'x'"
    yield f"{_end(story)} PREPARED 'x'"


@MOVES.of("transactional-ddl")
def ddl_between_writes(story: Story) -> Statements:
    table = story.table()
    yield "BEGIN"
    yield write(story, table)
    yield from story.one_of(alter_columns, alter_and_back, alter_keys, truncate, rename)(story)
    yield write(story, table)
    yield _end(story)


@MOVES.of("temporary")
def temporary_table(story: Story) -> Statements:
    table = story.table()
    name = table.sql.partition(".")[2]
    yield f"CREATE TEMPORARY TABLE {name} AS SELECT * FROM {table.sql}"
    yield f"TRUNCATE pg_temp.{name}"
    yield f"DROP TABLE pg_temp.{name}"
    yield f"ALTER TABLE {table.sql} SET {story.one_of('LOGGED', 'UNLOGGED')}"
    yield write(story, table)
    if story.chance(0.7):
        yield f"ALTER TABLE {table.sql} SET LOGGED"


@MOVES.of("cascades")
def cascade(story: Story) -> Statements:
    yield write(story, story.table("parent"))


@MOVES.of("settings")
def write_as_a_replica(story: Story) -> Statements:
    yield "SELECT pg_replication_origin_create('origin')"
    yield "SELECT pg_replication_origin_session_setup('origin')"
    yield write(story)
    yield f"SELECT pg_logical_emit_message({story.one_of('true', 'false')}, 'aegis', 'x')"
    yield "SELECT pg_replication_origin_session_reset()"
    yield "SELECT pg_replication_origin_drop('origin')"


# ---- DDL


@MOVES.of("tables", "names", "cascades")
def truncate(story: Story) -> Statements:
    table = story.table()
    yield f"TRUNCATE {table.sql}{story.one_of('', f', {story.table().sql}')} CASCADE"
    yield insert(story, table, 3)


@MOVES.of("tables", "names", "schemas")
def create_or_drop(story: Story) -> Statements:
    old, new = story.table(), new_table(story)
    match story.rng.randrange(5):
        case 0:
            yield f"DROP TABLE {old.sql} CASCADE"
            yield from create_table(story, story.one_of(old.sql, new))
        case 1:
            yield f"CREATE TABLE {new} AS SELECT * FROM {old.sql}"
            identity = story.one_of("REPLICA IDENTITY FULL", "ADD PRIMARY KEY (id)")
            yield f"ALTER TABLE {new} {identity}"
        case 2:
            yield f"CREATE TABLE {new} (PRIMARY KEY (id)) INHERITS ({old.sql})"
            yield from fill(story, new)
        case 3:  # it may be gone before the connector looks
            yield from create_table(story, new)
            yield f"DROP TABLE {new}"
        case _:
            yield from create_table(story)


@MOVES.of("renames", "names")
def rename(story: Story) -> Statements:
    first, second, new = story.table(), story.table(), quoted(story.new_name("t"))
    schema, _, name = first.sql.partition(".")
    yield f"ALTER TABLE {first.sql} RENAME TO {new}"
    yield write(story, first._replace(sql=f"{schema}.{new}"))
    match story.rng.randrange(3):
        case 0:
            yield f"ALTER TABLE {schema}.{new} RENAME TO {name}"
        case 1:
            yield f"ALTER TABLE {second.sql} RENAME TO {name}"


@MOVES.of("schemas")
def move_to_another_schema(story: Story) -> Statements:
    if story.chance(0.6):
        yield f"ALTER TABLE {story.table().sql} SET SCHEMA {story.one_of('public', 'other')}"
    else:
        yield f"ALTER SCHEMA other RENAME TO {quoted(story.new_name('s'))}"
        yield "CREATE SCHEMA other"


@MOVES.of("columns", "types", "generated")
def alter_columns(story: Story) -> Statements:
    table = story.table()
    old, new, kind = quoted(story.column(table).name), quoted(story.new_name("c")), any_type(story)
    change = story.one_of(
        f"ADD {new} {kind}", f"ADD {new} int DEFAULT 7", f"ADD {new} serial", f"DROP {old}",
        f"DROP {old}, ADD {old} {kind}", f"RENAME {old} TO {new}", f"ALTER {old} TYPE text",
        "ALTER n TYPE numeric(12,1)", "ALTER n TYPE int USING n + 1", "ALTER g DROP EXPRESSION",
        f"ADD {new} int DEFAULT 7, ALTER {old} DROP DEFAULT",
    )  # fmt: skip
    yield f"ALTER TABLE {table.sql} {change}"


@MOVES.of("columns")
def alter_and_back(story: Story) -> Statements:
    """The values change, and little of it stays in the catalog."""
    table, new = story.table("n"), quoted(story.new_name("c"))
    for change in story.one_of(
        ("ALTER n TYPE bool USING n > 9", "ALTER n TYPE int USING n::int"),
        (f"ADD {new} float8 DEFAULT random()", f"ALTER {new} DROP DEFAULT"),
        (f"RENAME n TO {new}", "RENAME id TO n", f"RENAME {new} TO id"),
    ):
        yield f"ALTER TABLE {table.sql} {change}"


@MOVES.of("types")
def alter_type(story: Story) -> Statements:
    name = story.new_name("v").replace("'", "''")
    yield story.one_of(
        f"ALTER TYPE mood ADD VALUE '{name}' BEFORE 'a'",
        f"ALTER TYPE mood RENAME VALUE 'a' TO '{name}'; ALTER TYPE mood ADD VALUE 'a'",
    )


@MOVES.of("keys", "no-keys")
def alter_keys(story: Story) -> Statements:
    table = story.table()
    key = quoted(f"{table.name.partition('.')[2]}_pkey")
    changes = story.one_of(
        ("REPLICA IDENTITY FULL",),
        ("REPLICA IDENTITY DEFAULT",),
        ("REPLICA IDENTITY NOTHING", "REPLICA IDENTITY FULL"),
        (f"DROP CONSTRAINT {key}", "ADD PRIMARY KEY (id)"),
        (f"DROP CONSTRAINT {key}, ADD PRIMARY KEY (n, id)",),
        (f"REPLICA IDENTITY FULL, DROP CONSTRAINT {key}", "ADD PRIMARY KEY (id)"),
    )
    for change in changes:
        yield f"ALTER TABLE {table.sql} {change}"
        yield write(story, table)


MOVES.on_request.add("identities")


@MOVES.of("identities")
def alter_the_identity(story: Story) -> Statements:
    """Each of these may leave a replica identity that the publication cannot send."""
    table, new = story.table("n"), quoted(story.new_name("c"))
    generated = [quoted(column.name) for column in table.columns if column.is_computed]
    change = story.one_of(
        "REPLICA IDENTITY FULL", "REPLICA IDENTITY FULL", "REPLICA IDENTITY DEFAULT",
        "REPLICA IDENTITY NOTHING", f"ADD {new} int GENERATED ALWAYS AS (id + 1) STORED",
        f"ADD {new} int GENERATED ALWAYS AS (id + 2) VIRTUAL",
        f"DROP {story.pick(generated or [new])}",
    )  # fmt: skip
    yield f"ALTER TABLE {table.sql} {change}"
    yield write(story, table)


@MOVES.of("maintenance")
def change_no_row(story: Story) -> Statements:
    template = story.one_of(
        "VACUUM FULL {}", "ANALYZE {}", "REINDEX TABLE {}", "CREATE INDEX ON {} (n)",
        "COMMENT ON TABLE {} IS 'x'", "ALTER TABLE {} ALTER n SET DEFAULT 3",
        "ALTER TABLE {} ENABLE ROW LEVEL SECURITY",
        "CREATE MATERIALIZED VIEW IF NOT EXISTS counted AS SELECT count(*) FROM {}",
    )  # fmt: skip
    yield template.format(story.table().sql)


@MOVES.of("partitions")
def alter_partitions(story: Story) -> Statements:
    yield story.one_of(
        "ALTER TABLE parts DETACH PARTITION middle",
        "ALTER TABLE parts ATTACH PARTITION middle FOR VALUES FROM (10) TO (20)",
        f"CREATE TABLE {new_table(story)} PARTITION OF parts FOR VALUES FROM (100) TO (200)",
        "UPDATE parts SET id = id + 100 WHERE id < 15",
        "DROP TABLE low",
        "TRUNCATE parts",
    )
    yield write(story, story.table("part"))


# ---- publications


@MOVES.of("publications", "unpublished")
def narrow_the_publication(story: Story) -> Statements:
    """For a moment, the server does not send all changes."""
    story.causes.append("the publication was altered")
    table, alter = story.table("n"), f"ALTER PUBLICATION {PUBLICATION}"
    drop, add = f"{alter} DROP TABLE {table.sql}", f"{alter} ADD TABLE {table.sql}"
    narrow, widen = story.one_of(
        (drop, add),
        (drop, add),
        (f"{drop}; {add} WHERE (id > 10)", f"{drop}; {add}"),
        (f"{drop}; {add} (id)", f"{drop}; {add}"),
        (f"{alter} SET (publish = 'insert')",
         f"{alter} SET (publish = 'insert, update, delete, truncate')"),
    )  # fmt: skip
    yield narrow
    yield f"DELETE FROM {table.sql} WHERE {some_rows(story, table)}"
    yield insert(story, table, 3)
    yield widen
