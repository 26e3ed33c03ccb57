"""The moves of MySQL and MariaDB: transactions, DDL, and settings of sessions and of the server."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from chaos.cdc.generated.mysql.schema import (
    VALUES,
    any_type,
    create_table,
    fill,
    insert,
    some_rows,
    write,
)
from chaos.cdc.generated.mysql.spelling import (
    OTHER,
    OURS,
    any_database,
    bare_name,
    named,
    quoted,
    spelled,
)
from chaos.cdc.generated.statements import MARKS, Moves

if TYPE_CHECKING:
    from chaos.cdc.generated.statements import Statements, Story

MOVES: Final = Moves("types", "keys", "no-keys", "generated")
_SERVER_SETTINGS: Final = (
    "sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES,PAD_CHAR_TO_FULL_LENGTH'", "time_zone = '+05:30'",
    "sql_select_limit = 2", "max_sort_length = 64", "group_concat_max_len = 4", "autocommit = 0",
    "binlog_checksum = 'NONE'", "max_binlog_size = 4096", "sql_safe_updates = 1",
    "max_join_size = 5", "sql_quote_show_create = 0", "character_set_server = 'latin1'",
    "init_connect = 'SET NAMES latin1'", "sql_auto_is_null = 1", "completion_type = 'CHAIN'",
)  # fmt: skip
_OWN_SERVER_SETTINGS: Final = {
    True: ("log_bin_compress = 1", "tx_isolation = 'READ-UNCOMMITTED'", "sql_mode = 'ORACLE'",
           "tx_isolation = 'SERIALIZABLE'", "sql_mode = 'EMPTY_STRING_IS_NULL'"),
    False: ("transaction_isolation = 'READ-UNCOMMITTED'", "transaction_isolation = 'SERIALIZABLE'",
            "show_gipk_in_create_table_and_information_schema = 0"),
}  # fmt: skip
_SESSION_SETTINGS: Final = {
    True: ("binlog_annotate_row_events = 0", "gtid_domain_id = 7", "binlog_alter_two_phase = 1",
           "server_id = 9", "alter_algorithm = 'COPY'", "time_zone = '-08:00'"),
    False: ("binlog_transaction_compression = 1", "binlog_rows_query_log_events = 1",
            "sql_generate_invisible_primary_key = 1", "old_alter_table = 1",
            "time_zone = '-08:00'"),
}  # fmt: skip
"""Settings with which the log has every change, by whether the server is MariaDB."""


def _is_mariadb(story: Story) -> bool:
    return story.dialect == "mariadb"


def _writes(story: Story) -> Statements:
    for _ in range(story.rng.randint(1, 3)):
        yield write(story)


# ---- the beginning


@MOVES.before()
def tables(story: Story) -> Statements:
    if not _is_mariadb(story):
        modes = ("OFF", "OFF_PERMISSIVE", "ON_PERMISSIVE", "ON")
        yield from (f"SET GLOBAL gtid_mode = {mode}" for mode in modes[:: story.one_of(1, -1)])
    yield f"CREATE TABLE {MARKS} (id INT PRIMARY KEY)"
    for _ in range(story.rng.randint(2, 3)):
        yield from create_table(story)


@MOVES.before("server-settings")
def server_settings(story: Story) -> Statements:
    settings = _SERVER_SETTINGS + _OWN_SERVER_SETTINGS[_is_mariadb(story)]
    for setting in story.rng.sample(settings, 5):
        yield f"SET GLOBAL {setting}"


@MOVES.before("session-settings")
@MOVES.of("session-settings")
def session_setting(story: Story) -> Statements:
    for setting in story.rng.sample(_SESSION_SETTINGS[_is_mariadb(story)], 2):
        yield f"SET SESSION {setting}"


@MOVES.before("long-keys")
def long_keys(story: Story) -> Statements:
    """Keys that differ only after the bytes by which the server sorts."""
    table = named(story.new_name("t"))
    kind = story.one_of("BLOB", "TEXT CHARSET latin1", "VARCHAR(1500) CHARSET latin1")
    yield f"CREATE TABLE {table.sql} (id INT, k {kind}, PRIMARY KEY (k(1200)))"
    rows = (f"({n}, CONCAT(REPEAT('x', 1100), {n}))" for n in story.rng.sample(range(99), 25))
    yield f"INSERT INTO {table.sql} VALUES {', '.join(rows)}"


# ---- transactions


@MOVES.always
def statement(story: Story) -> Statements:
    yield write(story)


@MOVES.always
def transaction(story: Story) -> Statements:
    yield "BEGIN"
    yield from _writes(story)
    yield "ROLLBACK" if story.chance(0.2) else "COMMIT"


@MOVES.of("savepoints", "engines")
def savepoints(story: Story) -> Statements:
    yield "BEGIN"
    names = [story.one_of("a", "`b c`", "A", "`COMMIT`") for _ in range(story.rng.randint(1, 3))]
    for name in names:
        yield from _writes(story)
        yield f"SAVEPOINT {name}"
    if story.chance(0.5):  # with this, the server logs what is rolled back
        yield "CREATE TEMPORARY TABLE IF NOT EXISTS scratch (n INT) ENGINE = MyISAM"
    yield from _writes(story)
    yield f"ROLLBACK TO {story.pick(names).swapcase()}"
    yield write(story)
    yield "ROLLBACK" if story.chance(0.2) else "COMMIT"


@MOVES.of("xa")
def distributed_transaction(story: Story) -> Statements:
    name = story.one_of("'x'", "'x', 'branch', 7", "x'00ff27'", "'ONE PHASE'")
    yield f"XA START {name}"
    yield from _writes(story)
    yield f"XA END {name}"
    if story.chance(0.4):
        yield f"XA COMMIT {name} ONE PHASE"
        return
    story.causes.append("a transaction may be prepared before the feed begins")
    yield f"XA PREPARE {name}"
    if not _is_mariadb(story):  # MySQL frees the session for later transactions
        yield f"CREATE TABLE {named(story.new_name('t')).sql} (id INT PRIMARY KEY) SELECT 1 AS id"
    yield f"XA {story.one_of('COMMIT', 'COMMIT', 'ROLLBACK')} {name}"


@MOVES.of("temporary")
def temporary_table(story: Story) -> Statements:
    """A temporary table hides a real one, whose rows must stay."""
    table = story.table()
    yield from spelled(story, "CREATE TEMPORARY TABLE {} (id INT)", table)
    yield f"INSERT INTO {table.sql} VALUES (1)"
    yield from spelled(story, story.one_of("TRUNCATE {}", "ALTER TABLE {} ADD x INT"), table)
    yield from spelled(story, story.one_of("DROP TEMPORARY TABLE {}", "DROP TABLE {}"), table)
    yield f"DROP TEMPORARY TABLE IF EXISTS {table.sql}"


@MOVES.of("documents")
def partial_update(story: Story) -> Statements:
    table = story.table("doc")
    if not _is_mariadb(story):
        yield "SET binlog_row_value_options = 'PARTIAL_JSON'"
    yield f"UPDATE {table.sql} SET doc = {story.pick(VALUES['json'][:2])}"
    paths = ("$.a[last]", "$.a[last - 1]", '$.b."c d"', "$[1][0]", "$.a[0]", "$.b.e", "$[last]",
             "$ . a [ 1 ]", "$.b[0].e", '$."\\\\u0061"[1]', "$.a[0][0]", "$[2]")  # fmt: skip
    for path in story.rng.sample(paths, 3):
        change = story.one_of("SET(doc, '{}', 9)", "REPLACE(doc, '{}', 'ü')", "REMOVE(doc, '{}')")
        yield f"UPDATE {table.sql} SET doc = JSON_{change.format(path)}"


# ---- changes that the server makes


@MOVES.before("cascades")
def family(story: Story) -> Statements:
    """Tables that refer to each other in a chain, or one that refers to itself."""
    parent = named(story.new_name("t"), any_database(story))
    yield f"CREATE TABLE {parent.sql} (id INT PRIMARY KEY, parent INT)"
    yield f"INSERT INTO {parent.sql} VALUES {', '.join(f'({n}, 1)' for n in range(1, 30, 2))}"
    for _ in range(story.rng.randint(1, 2)):
        child = named(story.new_name("t"))
        on_delete, on_update = (story.one_of("CASCADE", "CASCADE", "SET NULL") for _ in range(2))
        key = story.one_of("PRIMARY KEY (id)", "PRIMARY KEY (id)", "KEY (id)")
        column = story.one_of("parent", "id") if on_delete == on_update == "CASCADE" else "parent"
        referred = child if story.chance(0.15) and column == "parent" else parent
        yield (
            f"CREATE TABLE {child.sql} (id INT, parent INT, {key}, FOREIGN KEY ({column})"
            f" REFERENCES {referred.sql} (id) ON DELETE {on_delete} ON UPDATE {on_update})"
        )
        rows = (f"({n}, {story.rng.randrange(1, n + 1, 2)})" for n in range(1, 24, 2))
        yield f"INSERT IGNORE INTO {child.sql} VALUES {', '.join(rows)}"
        parent = child if key.startswith("PRIMARY") else parent


@MOVES.of("cascades")
def cascade(story: Story) -> Statements:
    for _ in range(2):
        table = story.table("parent")
        rows = some_rows(story, table)
        yield story.one_of(
            f"DELETE FROM {table.sql} WHERE {rows}",
            f"UPDATE IGNORE {table.sql} SET id = id + 1 WHERE {rows}",
            write(story, table),
        )


@MOVES.of("cascades")
def passing_foreign_key(story: Story) -> Statements:
    """A foreign key that may be gone again before the connector looks."""
    child, parent, name = story.table("n"), story.table("parent"), quoted(story.new_name("f"))
    yield "SET foreign_key_checks = 0"
    yield from spelled(
        story,
        "ALTER TABLE {} ADD CONSTRAINT {} FOREIGN KEY (n) REFERENCES {} (id) ON DELETE CASCADE",
        child, name, parent.sql,
    )  # fmt: skip
    yield "SET foreign_key_checks = 1"
    yield f"DELETE IGNORE FROM {parent.sql} WHERE {some_rows(story, parent)}"
    if story.chance(0.6):
        yield from spelled(story, "ALTER TABLE {} DROP FOREIGN KEY {}", child, name)


@MOVES.of("triggers")
def trigger(story: Story) -> Statements:
    table, name = story.table(), quoted(story.new_name("r"))
    others = [other for other in story.tables if other != table] or [table]
    event = story.one_of("INSERT", "UPDATE", "DELETE")
    yield (
        f"CREATE TRIGGER {table.sql.partition('.')[0]}.{name} AFTER {event} ON {table.sql}"
        f" FOR EACH ROW {write(story, story.pick(others))}"
    )
    yield write(story, table)


@MOVES.of("triggers")
def procedure(story: Story) -> Statements:
    name, table = f"{OTHER}.{quoted(story.new_name('p'))}", story.table()
    yield f"CREATE PROCEDURE {name}() BEGIN TRUNCATE {table.sql}; {insert(story, table, 2)}; END"
    if story.chance(0.7):
        yield f"CALL {name}()"


@MOVES.of("triggers")
def write_through_a_view(story: Story) -> Statements:
    table, view = story.table(), named(story.new_name("v"), story.one_of(OURS, OTHER))
    yield from spelled(story, "CREATE VIEW {} AS SELECT * FROM {}", view, table)
    yield write(story, table._replace(sql=view.sql))
    if story.chance(0.5):
        yield from spelled(story, "DROP VIEW {}", view)


@MOVES.of("engines")
def write_through_a_merge_table(story: Story) -> Statements:
    part, whole = named(story.new_name("t")), named(story.new_name("t"))
    columns = "(id INT NOT NULL, KEY (id))"
    yield f"CREATE TABLE {part.sql} {columns} ENGINE = MyISAM"
    yield f"CREATE TABLE {whole.sql} {columns} ENGINE = MERGE UNION ({part.sql}) INSERT_METHOD LAST"
    for table in story.rng.sample((part, whole), 2):
        yield f"INSERT INTO {table.sql} VALUES ({story.rng.randrange(9)}), (9)"
    yield story.one_of(f"DELETE FROM {whole.sql} WHERE id = 9", f"TRUNCATE {whole.sql}")
    yield f"DROP TABLE {whole.sql}"


@MOVES.of("versioning")
def history(story: Story) -> Statements:
    table = story.table()
    if not _is_mariadb(story):
        return
    yield "SET system_versioning_alter_history = KEEP"
    template = story.one_of(
        "DELETE HISTORY FROM {}",
        "ALTER TABLE {} ADD SYSTEM VERSIONING",
        "ALTER TABLE {} DROP SYSTEM VERSIONING",
    )
    yield from spelled(story, template, table)
    yield write(story, table)


@MOVES.of("versioning")
def sequence(story: Story) -> Statements:
    name = quoted(story.new_name("s"))
    if _is_mariadb(story):
        yield f"CREATE SEQUENCE {name} CACHE 2"
        yield f"DO NEXTVAL({name}), NEXTVAL({name}), NEXTVAL({name})"


# ---- DDL


@MOVES.of("tables", "spelling", "names", "lower-case", "databases", "both-databases")
def truncate(story: Story) -> Statements:
    table = story.table()
    yield from spelled(story, story.one_of("TRUNCATE {}", "TRUNCATE TABLE {}"), table)
    yield insert(story, table, 3)


@MOVES.of("tables", "names", "lower-case")
def create_or_drop(story: Story) -> Statements:
    old, new = story.table(), named(story.new_name("t"))
    if story.uses("names", 0.3):
        new = named(bare_name(old).replace("ß", "s").swapcase())
    match story.rng.randrange(6):
        case 0:
            yield from spelled(story, "DROP TABLE IF EXISTS {}, {}", new, old)
            yield from create_table(story, story.one_of(old, new))
        case 1:
            yield from spelled(story, "CREATE TABLE {} LIKE {}", new, old)
            yield from fill(story, new)
        case 2:
            yield from spelled(story, "CREATE TABLE {} AS SELECT * FROM {}", new, old)
        case 3 if _is_mariadb(story):
            yield from create_table(story, old, "CREATE OR REPLACE TABLE")
        case 4:
            yield from create_table(story, old, "CREATE TABLE IF NOT EXISTS")
        case _:
            yield from create_table(story)


@MOVES.of("renames", "spelling", "lower-case", "databases", "both-databases")
def rename(story: Story) -> Statements:
    first, second = story.table(), story.table()
    new = named(story.new_name("t"), any_database(story))
    match story.rng.randrange(5):
        case 0:
            swap = (first, new, second, first, new, second)
            yield from spelled(story, "RENAME TABLE {} TO {}, {} TO {}, {} TO {}", *swap)
        case 1:
            word = story.one_of("", "TO", "AS")
            yield from spelled(story, "ALTER TABLE {} RENAME {} {}", first, word, new)
        case 2:  # away and back, with a change in between
            yield from spelled(story, "RENAME TABLE {} TO {}", first, new)
            yield write(story, first._replace(sql=new.sql))
            yield from spelled(story, "RENAME TABLE {} TO {}", new, first)
        case 3:  # as tools for online schema changes do it
            old = named(f"_{bare_name(new)}_del")
            yield from spelled(story, "CREATE TABLE {} LIKE {}", new, first)
            yield insert(story, first._replace(sql=new.sql), 4)
            yield from spelled(story, "RENAME TABLE {} TO {}, {} TO {}", first, old, new, first)
            yield from spelled(story, "DROP TABLE {}", old)
        case _:
            yield from spelled(story, "RENAME TABLE {} TO {}", first, new)


@MOVES.of("columns", "spelling", "names", "types", "generated")
def alter_columns(story: Story) -> Statements:
    table = story.table()
    old, other = (quoted(story.pick(table.columns).name) for _ in range(2))
    new, kind = quoted(story.new_name("c")), any_type(story)
    template, *parts = story.one_of(
        ("ADD {} {}", new, kind),
        ("ADD COLUMN {} INT NOT NULL DEFAULT 7 FIRST", new),
        ("ADD ({} INT DEFAULT 1), COMMENT 'DROP'", new),
        ("ADD {} BIGINT AS (n * 2)", new),
        ("DROP {}", old),
        ("DROP COLUMN {}, ADD {} {}", old, old, kind),
        ("MODIFY {} {}", old, kind),
        ("MODIFY {} INT NOT NULL", old),
        ("MODIFY {} {}", old, story.one_of("BIGINT", "INT UNSIGNED", "VARCHAR(30)", "CHAR(20)")),
        ("MODIFY {} {}", old, story.one_of("DECIMAL(9,3)", "TEXT", "ENUM('a','b','ü','12')")),
        ("ADD {} DATETIME(6) DEFAULT NOW(6)", new),
        ("CHANGE {} {} {}", old, new, kind),
        ("RENAME COLUMN {} TO {}", old, new),
        ("RENAME COLUMN {} TO {}", old, old.swapcase()),
        ("RENAME COLUMN {} TO {}, RENAME COLUMN {} TO {}", old, other, other, old),
        ("CONVERT TO CHARACTER SET {}", story.one_of("latin1", "binary", "utf8mb4")),
    )
    yield from spelled(story, "ALTER TABLE {} " + template, table, *parts)


@MOVES.of("columns")
def alter_and_back(story: Story) -> Statements:
    """The values change, and the catalog is as before."""
    table = story.table("n")
    for change in story.one_of(
        ("MODIFY n BIT(2)", "MODIFY n INT"),
        ("MODIFY n INT NOT NULL", "MODIFY n INT"),
        ("MODIFY n VARCHAR(1)", "MODIFY n INT"),
        ("DROP n, ADD n INT AFTER id",),
        ("CHANGE n m INT, ADD n INT AFTER id", "DROP m"),
        ("ENGINE = BLACKHOLE", "ENGINE = InnoDB"),
        ("MODIFY n INT AS (id + 1) STORED", "MODIFY n INT"),
    ):
        yield from spelled(story, "ALTER TABLE {} " + change, table)


@MOVES.of("indexes", "unique-keys", "keys", "no-keys")
def alter_keys(story: Story) -> Statements:
    table = story.table()
    column = quoted(story.column(table).name)
    ignore = "IGNORE " if _is_mariadb(story) else ""  # deletes the rows that would be duplicates
    template = story.one_of(
        "ALTER TABLE {0} DROP PRIMARY KEY",
        f"ALTER {ignore}TABLE {{0}} DROP PRIMARY KEY, ADD PRIMARY KEY ({{1}})",
        f"ALTER {ignore}TABLE {{0}} ADD PRIMARY KEY (id)",
        f"ALTER {ignore}TABLE {{0}} ADD UNIQUE ({{1}})",
        "ALTER TABLE {0} ADD serial INT AUTO_INCREMENT UNIQUE",
        "ALTER TABLE {0} MODIFY id INT NULL",
        "ALTER TABLE {0} MODIFY id INT AUTO_INCREMENT",
        "ALTER TABLE {0} MODIFY id INT NOT NULL",
        "ALTER TABLE {0} DROP INDEX id",
        "CREATE UNIQUE INDEX a ON {0} (id)",
        "DROP INDEX {2} ON {0}",
    )
    yield from spelled(story, template, table, column, story.one_of("a", "z", "k", "`PRIMARY`"))
    yield write(story, table)


@MOVES.of("indexes", "engines")
def change_no_row(story: Story) -> Statements:
    template = story.one_of(
        "ALTER TABLE {} COMMENT 'TRUNCATE'", "ALTER TABLE {} ADD INDEX (n)", "OPTIMIZE TABLE {}",
        "ALTER TABLE {} AUTO_INCREMENT = 99", "ALTER TABLE {} ENGINE = InnoDB", "ANALYZE TABLE {}",
        "ALTER TABLE {} ALTER n SET DEFAULT 3", "ALTER TABLE {} FORCE", "REPAIR TABLE {}",
        "ALTER TABLE {} ENGINE = MyISAM", "FLUSH TABLES {}", "GRANT SELECT ON {} TO cdc",
        "ALTER TABLE {} DISABLE KEYS", "ALTER TABLE {} ORDER BY n",
    )  # fmt: skip
    yield from spelled(story, template, story.table())


@MOVES.before("partitions")
def partitioned_tables(story: Story) -> Statements:
    columns = f"(id INT {story.one_of('PRIMARY KEY', 'NOT NULL')}, part INT)"
    ranges = ", ".join(f"PARTITION p{n} VALUES LESS THAN ({10 * n + 10})" for n in range(4))
    yield f"CREATE TABLE parts {columns} PARTITION BY RANGE (id) ({ranges})"
    yield f"CREATE TABLE spare {columns}"
    yield from fill(story, named("parts"))
    yield "INSERT INTO spare VALUES (1, 1), (4, 4)"


@MOVES.of("partitions")
def alter_partitions(story: Story) -> Statements:
    template = story.one_of(
        "TRUNCATE PARTITION p1", "DROP PARTITION p2", "TRUNCATE PARTITION ALL",
        "EXCHANGE PARTITION p0 WITH TABLE {}", "EXCHANGE PARTITION p0 WITH TABLE {}",
        "REORGANIZE PARTITION p0, p1 INTO (PARTITION p0 VALUES LESS THAN (20))",
        "CONVERT PARTITION p1 TO TABLE converted" if _is_mariadb(story) else "REBUILD PARTITION p0",
        "REMOVE PARTITIONING",
    )  # fmt: skip
    yield "DELETE FROM spare WHERE id >= 10"
    yield from spelled(story, "ALTER TABLE {} " + template, named("parts"), named("spare"))
    yield write(story, story.table("part"))


@MOVES.of("databases")
def drop_database(story: Story) -> Statements:
    # The manual says that views and triggers must outlast the statements that have used them.
    database = OURS if "statement-format" in story.features else story.one_of(OTHER, OTHER, OURS)
    if database == OURS or "both-databases" in story.features:
        story.causes.append("the database was dropped")
    yield f"DROP {story.one_of('DATABASE', 'SCHEMA IF EXISTS')} {database}"
    yield f"CREATE DATABASE {database}"
    yield f"USE {OURS}"
    yield f"CREATE TABLE IF NOT EXISTS {MARKS} (id INT PRIMARY KEY)"
    yield from create_table(story)


# ---- logs that lack rows


@MOVES.of("statement-format")
def write_statements(story: Story) -> Statements:
    story.causes.append("a session has logged statements")
    table, name = story.table(), f"{OTHER}.{quoted(story.new_name('x'))}"
    preparations, statement = story.one_of(
        ([], write(story, table)),
        ([], f"CREATE TABLE {named(story.new_name('t')).sql} SELECT * FROM {table.sql}"),
        ([f"CREATE FUNCTION {name}() RETURNS INT BEGIN {write(story, table)}; RETURN 1; END"],
         story.one_of(f"SELECT {name}()", f"DO {name}()", f"SET @x = {name}()")),
        ([f"CREATE VIEW {name} AS SELECT * FROM {table.sql}"], f"DELETE FROM {name}"),
        ([f"CREATE TABLE {name} (id INT)",
          f"CREATE TRIGGER {name} AFTER INSERT ON {name} FOR EACH ROW {write(story, table)}"],
         f"INSERT INTO {name} VALUES (1)"),
        ([], f"DELETE x FROM {table.sql} AS x JOIN (SELECT 1) AS y"),
    )  # fmt: skip
    yield from preparations
    yield f"SET binlog_format = {story.one_of('STATEMENT', 'MIXED')}"
    yield f"USE {story.one_of(OURS, OTHER)}"
    yield statement
    yield f"USE {OURS}"
    yield "SET binlog_format = ROW"


@MOVES.of("row-images")
def write_partial_rows(story: Story) -> Statements:
    story.causes.append("the log lacks columns or their names")
    scope, setting = story.one_of(
        ("SESSION", "binlog_row_image = MINIMAL"),
        ("SESSION", "binlog_row_image = NOBLOB"),
        ("GLOBAL", "binlog_row_metadata = MINIMAL"),
    )
    yield f"SET {scope} {setting}"
    yield from _writes(story)
    yield f"SET {scope} {setting.split()[0]} = FULL"


@MOVES.of("logs")
def rotate_log(story: Story) -> Statements:
    yield "FLUSH BINARY LOGS"
    yield write(story)
    if story.chance(0.4):
        story.causes.append("the log was deleted")
        reset = "RESET BINARY LOGS AND GTIDS" if story.dialect == "mysql" else "RESET MASTER"
        yield story.one_of(reset, "PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY")
