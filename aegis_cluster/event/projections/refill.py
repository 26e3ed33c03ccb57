"""Makes the rows of tables in PostgreSQL equal to those of their staged copies.

Only rows that differ are written, so readers do not wait, and publications and the triggers of
others see only real changes. The projection's own triggers have had their effect on the copies.

A *staged copy* is the table that a projection's rebuild has filled in a separate schema.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from aegis_cluster.databases.catalog import CannotPreserve, Execute
from aegis_cluster.databases.errors import sqlstate_of

_PAIRS: Final = """
WITH pair AS (SELECT s.oid AS staged, l.oid AS live, s.relkind, s.relispartition, s.relispopulated
    FROM pg_class s JOIN pg_class l USING (relname)
    WHERE s.relnamespace = %(staged)s::regnamespace AND l.relnamespace = %(live)s::regnamespace)
"""
_TABLES: Final = f"""{_PAIRS}, col AS (
    SELECT live, l.attnum, quote_ident(attname) AS name, l.attidentity = 'a' AS is_counted,
        's.' || quote_ident(attname) || CASE WHEN s.atttypid <> l.atttypid
            AND (typcategory = 'S' OR typnamespace = %(staged)s::regnamespace)
            THEN '::text::' || format_type(l.atttypid, -1) ELSE '' END AS value
    FROM pair JOIN pg_attribute s ON s.attrelid = staged JOIN pg_attribute l USING (attname)
        JOIN pg_type t ON t.oid = s.atttypid
    WHERE l.attrelid = live AND s.attnum > 0 AND NOT s.attisdropped AND l.attgenerated = ''
)
SELECT live::regclass::text, staged::regclass::text, CASE relkind WHEN 'r' THEN 'ONLY ' ELSE '' END,
    (SELECT json_object_agg(name, value ORDER BY attnum) FROM col WHERE col.live = pair.live),
    (SELECT ARRAY(SELECT name FROM col WHERE col.live = pair.live AND attnum = ANY (indkey))
        FROM pg_index WHERE indrelid = live AND indisunique AND indpred IS NULL
            AND indnatts = indnkeyatts
            AND indkey::int2[] <@ ARRAY(SELECT attnum FROM col WHERE col.live = pair.live)
        ORDER BY indexrelid IN (SELECT conindid FROM pg_constraint WHERE contype = 'f') DESC,
            indisprimary DESC LIMIT 1),
    ARRAY(SELECT name FROM col WHERE col.live = pair.live AND is_counted)
FROM pair WHERE relkind IN ('r', 'p') AND NOT relispartition ORDER BY staged
"""
_OBSTACLES: Final = f"""{_PAIRS}, tree AS (
    SELECT staged, live FROM pair WHERE relkind IN ('r', 'p')
    UNION SELECT staged, relid FROM pair, pg_partition_tree(live) WHERE relkind = 'p'
), state (live, off, back) AS (
    SELECT live, 'DISABLE TRIGGER ' || quote_ident(tgname),
        CASE tgenabled WHEN 'A' THEN 'ENABLE ALWAYS' ELSE 'ENABLE' END
            || ' TRIGGER ' || quote_ident(tgname)
    FROM tree JOIN pg_trigger ON tgrelid = live WHERE tgenabled IN ('O', 'A') AND NOT tgisinternal
        AND tgname IN (SELECT tgname FROM pg_trigger WHERE tgrelid = staged)
    UNION SELECT live, 'DISABLE RULE ' || quote_ident(rulename),
        CASE ev_enabled WHEN 'A' THEN 'ENABLE ALWAYS' ELSE 'ENABLE' END
            || ' RULE ' || quote_ident(rulename)
    FROM tree JOIN pg_rewrite ON ev_class = live WHERE ev_enabled IN ('O', 'A')
    UNION SELECT oid, 'NO FORCE ROW LEVEL SECURITY', 'FORCE ROW LEVEL SECURITY'
    FROM tree JOIN pg_class ON oid IN (live, staged) WHERE relforcerowsecurity
    UNION SELECT live, 'REPLICA IDENTITY FULL',
        'REPLICA IDENTITY ' || CASE relreplident WHEN 'd' THEN 'DEFAULT' ELSE 'NOTHING' END
    FROM tree JOIN pg_class c ON c.oid = live
    WHERE relkind = 'r' AND relreplident IN ('d', 'n') AND EXISTS (
            SELECT FROM pg_publication_tables p
            WHERE format('%%I.%%I', schemaname, tablename)::regclass
                    IN (live, pg_partition_root(live))
                AND (relreplident = 'n' OR to_jsonb(p) ->> 'rowfilter' IS NOT NULL
                    OR NOT EXISTS (SELECT FROM pg_index WHERE indrelid = live AND indisprimary)))
)
SELECT 'ALTER TABLE ONLY ' || live::regclass || ' ' || off,
    'ALTER TABLE ONLY ' || live::regclass || ' ' || back FROM state
"""
"""Finds the objects that would repeat effects, hide rows, or forbid deleting from a published table
without a key."""
_REFERRING: Final = f"""{_PAIRS}
SELECT conrelid::regclass::text,
    pg_stat_get_xact_tuples_deleted(conrelid) + pg_stat_get_xact_tuples_updated(conrelid)
FROM pg_constraint
WHERE confrelid IN (SELECT live FROM pair) AND conrelid NOT IN (SELECT live FROM pair)
    AND (confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd'))
"""
_AFTERWARDS: Final = f"""{_PAIRS}
SELECT CASE relkind WHEN 'm' THEN 'REFRESH MATERIALIZED VIEW ' || live::regclass ELSE format(
    'ALTER SEQUENCE %%s RESTART; SELECT setval(%%s, last_value, is_called) FROM %%s',
    live::regclass, live, staged::regclass) END
FROM pair WHERE relkind = 'S' OR relkind = 'm' AND relispopulated ORDER BY staged
"""
"""After RESTART, a rollback undoes `setval` too."""
_UNIQUE_OR_EXCLUSION_VIOLATION: Final = ("23505", "23P01")


class _Table(NamedTuple):
    """A live table, and the staged one whose rows it is to get.

    columns: each with its value from the staged row `s`.
    counted: those GENERATED ALWAYS.
    """

    live: str
    staged: str
    only: str
    columns: dict[str, str]
    key: list[str] | None
    counted: list[str]

    def changes(self, *, by_key: bool) -> list[str]:
        """Return the statements that delete, update and insert rows."""
        live = f"{self.only}{self.live} l"
        staged = f"{self.only}{self.staged} s"
        old = f'ROW({", ".join(f"l.{name}" for name in self.columns)})::text COLLATE "C"'
        new = f'ROW({", ".join(self.columns.values())})::text COLLATE "C"'
        insert = (
            f"INSERT INTO {self.live} ({', '.join(self.columns)}) OVERRIDING SYSTEM VALUE"
            f" SELECT {', '.join(self.columns.values())} FROM {staged}"
        )
        if not (by_key and self.key and {*self.counted} <= {*self.key}):
            return [
                f"DELETE FROM {live} WHERE {_surplus('l', live, old, staged, new)}",
                f"{insert} WHERE {_surplus('s', staged, new, live, old)} ORDER BY s.ctid",
            ]
        same = " AND ".join(f"l.{name} = {self.columns[name]}" for name in self.key)
        values = (f"{n} = {value}" for n, value in self.columns.items() if n not in self.counted)
        setting = ", ".join(values)
        update = f"UPDATE {live} SET {setting} FROM {staged} WHERE {same} AND {old} <> {new}"
        return [
            f"DELETE FROM {live} WHERE NOT EXISTS (SELECT FROM {staged} WHERE {same})",
            *([update] if setting else []),
            f"{insert} WHERE NOT EXISTS (SELECT FROM {live} WHERE {same}) ORDER BY s.ctid",
        ]


def _surplus(alias: str, table: str, row: str, other_table: str, other_row: str) -> str:
    """Return the condition for rows that a table has more often than the other."""
    return (
        f"({alias}.tableoid, {alias}.ctid) IN (SELECT t, c FROM (SELECT {alias}.tableoid t,"
        f" {alias}.ctid c, {row} r, row_number() OVER (PARTITION BY {row}) n FROM {table}) one"
        f" LEFT JOIN (SELECT {other_row} r, count(*) FROM {other_table} GROUP BY 1) other USING (r)"
        " WHERE n > coalesce(count, 0))"
    )


def refill(execute: Execute, staged: str, live: str, *, is_rehearsal: bool) -> None:
    """Give the live tables the rows of the staged ones.

    is_rehearsal: only plan the statements, which checks types and privileges.

    Raises `CannotPreserve`.
    """
    schemas = {"staged": staged, "live": live}
    tables = [_Table(*row) for row in execute(_TABLES, schemas).fetchall() if row[3]]
    execute("SET LOCAL row_security = off; SET CONSTRAINTS ALL DEFERRED")
    referring = dict(execute(_REFERRING, schemas).fetchall())
    with _without_obstacles(execute, schemas):
        if is_rehearsal and tables:
            execute(f"EXPLAIN {_statement(tables, by_key=True)}")
        elif tables:
            _copy(execute, tables)
    for table, changed in execute(_REFERRING, schemas).fetchall():
        if changed != referring[table]:
            raise CannotPreserve(
                f"a foreign key of {table} would change its rows, which refer to old rows"
            )
    for (statement,) in execute(_AFTERWARDS, schemas).fetchall():
        is_slow = statement.startswith("REFRESH")
        execute(f"{statement} WITH NO DATA" if is_rehearsal and is_slow else statement)


@contextmanager
def _without_obstacles(execute: Execute, schemas: dict[str, str]) -> Iterator[None]:
    obstacles = execute(_OBSTACLES, schemas).fetchall()
    for remove, _ in obstacles:
        execute(remove)
    yield
    execute("SET CONSTRAINTS ALL IMMEDIATE")
    for _, put_back in obstacles:
        execute(put_back)


def _copy(execute: Execute, tables: Sequence[_Table]) -> None:
    for table in tables:
        execute(f"ANALYZE {table.staged}")
    execute("SAVEPOINT aegis_copy")
    try:
        execute(_statement(tables, by_key=True))
    except Exception as error:
        if sqlstate_of(error) not in _UNIQUE_OR_EXCLUSION_VIOLATION:
            raise
        # Rows have swapped a unique value. Deleting one may cascade, which the next pass mends.
        execute("ROLLBACK TO aegis_copy")
        execute(_statement(tables, by_key=False))
    for _ in tables:
        if not (unequal := [table for table in tables if _counts_differ(execute, table)]):
            return
        execute(_statement(unequal, by_key=True))
    for table in tables:
        if _counts_differ(execute, table):
            raise CannotPreserve(
                f"a trigger or unique index of {table.live} does not let all new rows in"
            )


def _counts_differ(execute: Execute, table: _Table) -> bool:
    counts = (f"(SELECT count(*) FROM {table.only}{name})" for name in (table.live, table.staged))
    return bool(execute(f"SELECT {' <> '.join(counts)}").fetchone()[0])


def _statement(tables: Sequence[_Table], *, by_key: bool) -> str:
    """One statement, at whose end foreign keys are checked. Counting runs its parts in order."""
    changes = [change for table in tables for change in table.changes(by_key=by_key)]
    parts = ", ".join(f"_{n} AS ({change} RETURNING 1)" for n, change in enumerate(changes))
    counts = ", ".join(f"(SELECT count(*) FROM _{n})" for n in range(len(changes)))
    return f"WITH {parts} SELECT {counts}"
