"""Generates tables of MySQL and MariaDB, and statements that change their rows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from chaos.cdc.generated.mysql.spelling import any_database, named, quoted, spelled

if TYPE_CHECKING:
    from chaos.cdc.generated.statements import Statements, Story, Table

_PLAIN_TYPES: Final = ("INT", "VARCHAR(20)", "DECIMAL(8,2)")
_TYPES: Final = (
    "TINYINT", "SMALLINT UNSIGNED", "MEDIUMINT", "BIGINT", "BIGINT UNSIGNED", "INT(5) ZEROFILL",
    "DECIMAL(30,10)", "FLOAT", "DOUBLE", "BIT(9)", "YEAR", "DATE", "TIME", "TIME(3)", "DATETIME",
    "DATETIME(6)", "TIMESTAMP(2) NULL", "CHAR(5)", "CHAR(70)", "VARCHAR(300)", "TEXT", "LONGTEXT",
    "VARCHAR(9) CHARSET latin1", "CHAR(9) CHARSET utf16", "TINYTEXT CHARSET gbk", "BINARY(4)",
    "VARCHAR(9) CHARSET ascii", "VARBINARY(20)", "BLOB", "ENUM('b','a','ü','x,y')", "JSON", "POINT",
    "SET('a','b','ü')", "SET('','a')", "ENUM('a','b') CHARSET latin1",
    "SET('a','b') CHARSET binary", "TIMESTAMP NULL DEFAULT NULL ON UPDATE CURRENT_TIMESTAMP",
)  # fmt: skip
_OWN_TYPES: Final = {
    "mariadb": ("UUID", "INET6", "INET4", "TEXT COMPRESSED", "VARCHAR(200) COMPRESSED"),
    "mysql": ("VECTOR(2)", "JSON"),
    "mysql8": ("JSON",),
}
_KEY_TYPES: Final = (
    "VARCHAR(20)", "VARCHAR(20) COLLATE utf8mb4_bin", "CHAR(5) CHARSET latin1", "VARBINARY(20)",
    "BINARY(4)", "BIGINT UNSIGNED", "DECIMAL(8,2)", "DOUBLE", "FLOAT", "DATETIME(6)", "DATE",
    "BIT(9)", "TIME(3)", "ENUM('b','a','ü','x,y')", "SET('a','b','ü')", "YEAR", "TIMESTAMP(2)",
    "VARCHAR(9) CHARSET utf16",
)  # fmt: skip
_TEXTS: Final = (
    "''", "'a'", "'A'", "'a '", "'ä'", "'it''s'", "'😀'", "'12'", "'null'", "CHAR(92, 0, 10)",
    "REPEAT('xy', 150)", "'b'", "'ß'",
)  # fmt: skip
_BYTES: Final = ("''", "x'00'", "x'ff00'", "x'6100'", "'a'", "x'5c27'", "x'c328'", "'a '")
_MOMENTS: Final = (
    "'2024-02-29 23:59:59.123456'", "'1970-01-01 00:00:01'", "'0000-00-00 00:00:00'",
    "'2038-01-19 03:14:07'", "'1000-01-01'", "'2021-10-31 02:30:00.5'", "'1980-00-00'",
)  # fmt: skip
_DOCUMENTS: Final = (
    """'{"a": [1, 2, 3], "b": {"c d": "some text", "e": null}}'""",
    """'[1, [2.5, 3], "long text"]'""",
    """'{"a": [], "ü": true}'""", "'null'", "'18446744073709551615'",
)  # fmt: skip
VALUES: Final = {
    **dict.fromkeys(("char", "varchar", "tinytext", "text", "mediumtext", "longtext"), _TEXTS),
    **dict.fromkeys(("binary", "varbinary", "blob"), _BYTES),
    **dict.fromkeys(("date", "datetime", "timestamp"), _MOMENTS),
    **dict.fromkeys(
        ("tinyint", "smallint", "mediumint", "bigint"),
        ("0", "-1", "127", "-99999999999999999999", "18446744073709551615", "300"),
    ),
    **dict.fromkeys(("float", "double"), ("0", "0.1", "-1.5", "1e30", "1.25e-20")),
    "decimal": ("0", "-0.01", "999999.99", "1.5", "12.345"),
    "bit": ("0", "1", "256", "511"), "year": ("0", "1901", "2155"),
    "time": ("'-838:59:59'", "'00:00:00'", "'-00:00:00.5'", "'25:01:02.345'"),
    "enum": ("1", "2", "3", "4", "'none'"), "set": ("0", "1", "2", "3", "7"),
    "json": _DOCUMENTS, "point": ("POINT(1, 2)", "POINT(-0.5, 1e9)"),
    "uuid": ("'123e4567-e89b-12d3-a456-426614174000'", "'00000000-0000-0000-0000-000000000000'"),
    "inet6": ("'::1'", "'2001:db8::'", "'::ffff:1.2.3.4'"), "inet4": ("'10.0.0.0'", "'1.2.3.4'"),
    "vector": ("STRING_TO_VECTOR('[1,2.5]')", "NULL"),
}  # fmt: skip
"""Literals for each type. The session is not strict, so the server makes them fit."""


def any_type(story: Story) -> str:
    if story.uses("types", 0.85):
        return story.pick(_OWN_TYPES[story.dialect] if story.chance(0.2) else _TYPES)
    return story.pick(_PLAIN_TYPES)


def _key(story: Story) -> str:
    kind = story.pick(_KEY_TYPES)
    if story.uses("unique-keys", 0.7):
        return story.one_of(
            "id INT NOT NULL, UNIQUE (id)",
            "id INT, UNIQUE (id)",
            f"id INT NOT NULL, k {kind} NOT NULL, UNIQUE z (k, id), UNIQUE a (id)",
            f"id INT, k {kind} NOT NULL, UNIQUE (id), UNIQUE (k)",
            "id INT NOT NULL, k VARCHAR(20) NOT NULL, UNIQUE (k(2)), UNIQUE (id)",
            "id INT, k VARCHAR(20) NOT NULL, UNIQUE (k(2))",
            "id INT, k VARCHAR(20) NOT NULL, UNIQUE (k) USING HASH",
            "id INT NOT NULL, k TEXT NOT NULL, UNIQUE (k)" if story.dialect == "mariadb"
            else "id INT NOT NULL, UNIQUE ((id + 1))",
            "id INT NOT NULL, k INT NOT NULL, UNIQUE (id DESC, k)",
        )  # fmt: skip
    if story.uses("keys", 0.8):
        return story.one_of(
            f"id INT, k {kind} NOT NULL, PRIMARY KEY (k)",
            f"id INT, k {kind} NOT NULL, PRIMARY KEY (k, id)",
            f"id INT, k {kind} NOT NULL, PRIMARY KEY (id DESC, k)",
            "id INT, k VARCHAR(20), PRIMARY KEY (k(2), id)",
            "id INT, k BLOB, PRIMARY KEY (k(3))",
            "id INT AUTO_INCREMENT PRIMARY KEY",
        )
    return "id INT" if story.uses("no-keys", 0.7) else "id INT PRIMARY KEY"


def create_table(
    story: Story, table: Table | None = None, verb: str = "CREATE TABLE"
) -> Statements:
    """Create a table, and fill it."""
    table = table or named(story.new_name("t"), any_database(story))
    columns = [_key(story), "n INT"]
    more = story.rng.randint(1, 6 if "types" in story.features else 2)
    columns += (f"{quoted(story.new_name('c'))} {any_type(story)}" for _ in range(more))
    if story.uses("generated", 0.8):
        columns.append(f"g BIGINT AS (n + 1) {story.one_of('VIRTUAL', 'STORED')}")
    if story.uses("generated"):
        columns.append("hidden INT DEFAULT 5 INVISIBLE")
    if story.uses("documents", 0.9):
        columns.append("doc JSON")
    options = ""
    if story.uses("engines"):
        options = (
            f"ENGINE = {story.one_of('MyISAM', 'Aria', 'MEMORY', 'MyISAM ROW_FORMAT = FIXED')}"
        )
    if story.dialect == "mariadb" and story.uses("versioning", 0.3):
        options += " WITH SYSTEM VERSIONING"
        if story.chance(0.4):
            kind = story.one_of("TIMESTAMP(6)", "TIMESTAMP(6)", "BIGINT UNSIGNED")
            if kind.startswith("BIGINT"):
                story.causes.append("the server logs statements for this table")
            columns.append(
                f"since {kind} AS ROW START, till {kind} AS ROW END,"
                " PERIOD FOR SYSTEM_TIME (since, till)"
            )
    yield from spelled(story, verb + " {} ({}) {}", table, ", ".join(columns), options)
    yield from fill(story, table)


def fill(story: Story, table: Table) -> Statements:
    """Give rows to a table that was just created."""
    story.reload_catalog()
    for there in story.tables:
        if there.sql.lower() == table.sql.lower():
            yield insert(story, there, story.rng.randint(3, 14))


def insert(story: Story, table: Table, rows: int, verb: str = "INSERT IGNORE") -> str:
    columns = table.writable
    values = (", ".join(story.value(VALUES, column) for column in columns) for _ in range(rows))
    names = ", ".join(quoted(column.name) for column in columns)
    return f"{verb} INTO {table.sql} ({names}) VALUES ({'), ('.join(values)})"


def some_rows(story: Story, table: Table) -> str:
    """A condition for about a third of the rows."""
    column = quoted(table.columns[0].name)
    return f"CRC32(CONCAT_WS('', {column})) % 3 = {story.rng.randrange(3)}"


def write(story: Story, table: Table | None = None) -> str:
    """A statement that changes rows."""
    table = table or story.table()
    column, rows = story.column(table), some_rows(story, table)
    assignment = f"{quoted(column.name)} = {story.value(VALUES, column)}"
    match story.rng.randrange(9):
        case 0 | 1:
            return f"UPDATE IGNORE {table.sql} SET {assignment} WHERE {rows}"
        case 2 if table.columns[0].type == "int":
            first = quoted(table.columns[0].name)
            return f"UPDATE IGNORE {table.sql} SET {first} = 31 - {first} WHERE {rows}"
        case 3:
            return f"DELETE IGNORE FROM {table.sql} WHERE {rows}"
        case 4:
            return insert(story, table, 2, "REPLACE")
        case 5:
            return f"{insert(story, table, 3)} ON DUPLICATE KEY UPDATE {assignment}"
        case 6:  # it may fail half-way, which leaves rows in a table without transactions
            return insert(story, table, 3, "INSERT")
    return insert(story, table, story.rng.randint(1, 5))
