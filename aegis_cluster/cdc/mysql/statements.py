"""Finds out what a statement in the binary log may have done to the rows of tables.

With row events, the log has statements only for what is created, altered, emptied or dropped. A
statement that changes rows comes from a session with another `binlog_format`, and the log does not
have those rows.

Only what is listed here as harmless counts as harmless. Another clause of `ALTER TABLE` has the
table read again, and another statement may have changed any table.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from aegis_cluster.cdc.mysql.tokens import Dialect, Name, NotUnderstood, TokenCursor, tokens

BEGIN = "BEGIN"
COMMIT = "COMMIT"
ROLLBACK = "ROLLBACK"
SAVEPOINT = "SAVEPOINT"
ROLLBACK_TO = "ROLLBACK TO"
XA_START = "XA START"
XA_END = "XA END"
XA_COMMIT = "XA COMMIT"
XA_ROLLBACK = "XA ROLLBACK"
_CONTROLS: Final = (BEGIN, COMMIT, ROLLBACK_TO, ROLLBACK, SAVEPOINT, XA_START, XA_END, XA_COMMIT,
                    XA_ROLLBACK)  # fmt: skip
ALL_COLUMNS: Final = ""
"""Stands for every column of a table in `StatementEffect.retyped`."""
_HARMLESS: Final = (
    "ANALYZE TABLE", "ANALYZE TABLES", "OPTIMIZE", "FLUSH", "SET PASSWORD", "SET DEFAULT ROLE",
    "RENAME USER", "INSTALL", "UNINSTALL", "RELEASE SAVEPOINT",
)  # fmt: skip
_WITHOUT_ROWS: Final = (
    "VIEW", "TRIGGER", "PROCEDURE", "FUNCTION", "EVENT", "PACKAGE", "USER", "ROLE", "SERVER",
    "SEQUENCE", "TABLESPACE", "LOGFILE GROUP", "RESOURCE GROUP", "SPATIAL REFERENCE SYSTEM",
    "INSTANCE", "LIBRARY",
)  # fmt: skip
"""The kinds of objects that can be created, altered and dropped without an effect on any row."""
_DATABASE: Final = ("DATABASE", "SCHEMA")
_HARMLESS_CLAUSES: Final = (
    "ALTER", "RENAME INDEX", "RENAME KEY", "DISABLE KEYS", "ENABLE KEYS", "ORDER BY", "FORCE",
    "WITH VALIDATION", "WITHOUT VALIDATION", "DROP CHECK", "ADD CHECK", "PARTITION BY",
    "REMOVE PARTITIONING", "ADD PARTITION", "COALESCE PARTITION", "ANALYZE PARTITION",
    "CHECK PARTITION", "OPTIMIZE PARTITION", "REBUILD PARTITION",
)  # fmt: skip
_OPTIONS: Final = (
    "ALGORITHM", "LOCK", "COMMENT", "AUTO_INCREMENT", "AUTOEXTEND_SIZE", "AVG_ROW_LENGTH",
    "CHARACTER SET", "CHARSET", "COLLATE", "CHECKSUM", "COMPRESSION", "DELAY_KEY_WRITE",
    "ENCRYPTED", "ENCRYPTION", "ENCRYPTION_KEY_ID", "KEY_BLOCK_SIZE", "MAX_ROWS", "MIN_ROWS",
    "PACK_KEYS", "PAGE_CHECKSUM", "PAGE_COMPRESSED", "PAGE_COMPRESSION_LEVEL", "ROW_FORMAT",
    "STATS_AUTO_RECALC", "STATS_PERSISTENT", "STATS_SAMPLE_PAGES", "TABLESPACE", "TRANSACTIONAL",
    "INSERT_METHOD",
)  # fmt: skip
"""Options of a table that change no row. Each has one value."""
_INDEXES: Final = ("INDEX", "KEY", "UNIQUE", "FULLTEXT", "SPATIAL", "VECTOR INDEX", "FOREIGN KEY",
                   "CONSTRAINT")  # fmt: skip
_MODIFIERS: Final = ("LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED", "QUICK", "IGNORE", "INTO")
_IF: Final = ("IF EXISTS", "IF NOT EXISTS")


@dataclass(slots=True)
class StatementEffect:
    """The effect of a statement. Without any of its fields, it has none."""

    control: str = ""
    """How it begins or ends a transaction, or a part of one."""
    argument: str = ""
    """The name of its savepoint, or the id of its prepared transaction."""
    created: list[Name] = field(default_factory=list)
    """Tables that are new and empty, unless they existed."""
    emptied: list[Name] = field(default_factory=list)
    """Tables whose earlier rows may be gone."""
    read: list[Name] = field(default_factory=list)
    """Tables with rows or columns that the log does not have."""
    renamed: list[tuple[Name, Name]] = field(default_factory=list)
    """New and old names."""
    altered: list[Name] = field(default_factory=list)
    """Tables whose definition may have changed in a way that only the catalog shows."""
    retyped: list[str] = field(default_factory=list)
    """Columns of the altered table that were defined anew."""
    engine: str = ""
    """The new engine of the altered table."""
    may_change_key: bool = False
    """Whether the altered table got or lost an index that the server may take as its key."""
    unlinks: bool = False
    """Whether the altered table may have lost a foreign key."""
    cascades: bool = False
    """Whether a table may have got a foreign key that changes rows."""
    merges: bool = False
    """Whether a MERGE table may have got underlying tables."""
    written: list[Name] = field(default_factory=list)
    """Tables and views whose rows were changed, and routines that have changed rows."""
    called: list[Name] = field(default_factory=list)
    """The names that may be functions that were called for that."""
    is_call: bool = False
    """Whether `written` is a routine."""
    dropped_database: str = ""
    changes_rights: bool = False
    is_unknown: bool = False
    """Whether the statement may have changed any table."""


def meaning(sql: str, database: str, dialect: Dialect = Dialect()) -> StatementEffect:  # noqa: B008
    """Return the effect of a statement.

    database: the database of names without one.
    """
    if sql in (BEGIN, COMMIT):  # MySQL has one in every transaction
        return StatementEffect(sql)
    try:
        words = (token for token in tokens(sql, dialect) if token.keyword != ";")
        return _meaning(TokenCursor(words, database))
    except NotUnderstood:
        return not_understood()


def not_understood() -> StatementEffect:
    """Return the effect of a statement of which nothing is known."""
    return StatementEffect(is_unknown=True)


def _meaning(sql: TokenCursor) -> StatementEffect:
    while sql.take("SET STATEMENT"):
        sql.seek("FOR")
    if control := sql.take(*_CONTROLS):
        if sql.peek(1).value:
            sql.take("SAVEPOINT")
        return StatementEffect(control, "".join(token.value for token in sql.rest()).lower())
    if not sql or sql.take(*_HARMLESS):
        return StatementEffect()
    read = _STATEMENTS.get(sql.next().keyword)
    return not_understood() if read is None else read(sql)


# ---- definitions


def _object(sql: TokenCursor) -> tuple[str, set[str]]:
    """Skip the beginning of CREATE, ALTER or DROP. Returns the kind of object, and the keywords
    before it."""
    before = set()
    while not (kind := sql.take("TABLE", "TABLES", "INDEX", *_DATABASE, *_WITHOUT_ROWS)):
        if not sql:
            raise NotUnderstood
        keyword = sql.next().keyword
        before.add(keyword)
        if keyword in ("=", "@"):  # the definer may be called like a keyword
            sql.next()
    sql.skip(*_IF)
    return kind.removesuffix("S"), before


def _create(sql: TokenCursor) -> StatementEffect:
    kind, before = _object(sql)
    if kind == "INDEX":
        return _index(sql, may_change_key="UNIQUE" in before)
    if kind in _DATABASE and "REPLACE" in before:
        return StatementEffect(dropped_database=sql.identifier())
    if kind == "SEQUENCE" and "REPLACE" in before:  # it may replace a table
        return StatementEffect(emptied=[sql.name()])
    if kind != "TABLE":
        return StatementEffect()
    table = sql.name()
    effect = StatementEffect(cascades=_cascades(sql))
    is_filled = _has_query(sql)
    effect.merges = not is_filled and sql.has("UNION")
    if is_filled:
        effect.called = [name for name, is_called in sql.names() if is_called]
    if "TEMPORARY" not in before:
        effect.created = [table]
        effect.emptied = [table] if "REPLACE" in before else []
        effect.read = [table] if is_filled else []
    return effect


def _has_query(sql: TokenCursor) -> bool:
    """Whether a new table is filled by a query, whose rows the log then lacks."""
    words = [token.keyword for token in sql.rest()]
    return sql.has("SELECT", "TABLE") or any(
        word == "VALUES" and following not in ("LESS", "IN")  # those define partitions
        for word, following in pairwise(words)
    )


def _cascades(sql: TokenCursor) -> bool:
    return sql.has("REFERENCES") and sql.has("CASCADE", "SET")


def _drop(sql: TokenCursor) -> StatementEffect:
    kind, before = _object(sql)
    if kind == "INDEX":
        is_primary = sql.peek().value.upper() == "PRIMARY"
        effect = _index(sql, may_change_key=True)
        return _rebuilt(*effect.altered) if is_primary else effect
    if kind in _DATABASE:
        return StatementEffect(dropped_database=sql.identifier())
    if kind != "TABLE" or "TEMPORARY" in before:
        return StatementEffect()
    return StatementEffect(emptied=[part.name() for part in sql.parts()])


def _index(sql: TokenCursor, *, may_change_key: bool) -> StatementEffect:
    sql.seek("ON")
    return StatementEffect(altered=[sql.name()], may_change_key=may_change_key)


def _rebuilt(*tables: Name) -> StatementEffect:
    return StatementEffect(emptied=[*tables], read=[*tables])


def _truncate(sql: TokenCursor) -> StatementEffect:
    sql.take("TABLE")
    return StatementEffect(emptied=[sql.name()])


def _repair(sql: TokenCursor) -> StatementEffect:
    """A repair may lose rows."""
    sql.seek("TABLE", "TABLES", "VIEW")
    return _rebuilt(*(part.name() for part in sql.parts()))


def _rename(sql: TokenCursor) -> StatementEffect:
    if not sql.take("TABLE", "TABLES"):
        raise NotUnderstood
    sql.skip(*_IF)
    pairs = []
    for part in sql.parts():
        old = part.name()
        part.seek("TO")
        pairs.append((part.name(), old))
    effect = _rebuilt(*dict.fromkeys(table for new, old in pairs for table in (old, new)))
    effect.renamed = pairs
    return effect


def _alter(sql: TokenCursor) -> StatementEffect:
    kind, before = _object(sql)
    if kind != "TABLE":
        return StatementEffect()
    table = sql.name()
    if sql.take("WAIT", "NOWAIT") == "WAIT":
        sql.next()
    effect = StatementEffect(altered=[table], cascades=_cascades(sql), merges=sql.has("UNION"))
    keeps_rows = "IGNORE" not in before  # with it, rows that a new index refuses are deleted
    for clause in sql.parts():
        is_list = clause.peek(1).keyword == "PARTITION" or clause.peek().keyword == "ORDER"
        keeps_rows &= _keeps_rows(clause, table, effect)
        if is_list:  # the other commas belong to this clause
            break
    if not keeps_rows:
        effect.emptied = effect.read = list(dict.fromkeys([table, *effect.emptied]))
    return effect


def _keeps_rows(clause: TokenCursor, table: Name, effect: StatementEffect) -> bool:
    """Add the effect of a clause of ALTER TABLE. Returns whether the table is known to keep its
    rows, their keys and their columns."""
    if clause.take(*_HARMLESS_CLAUSES):
        return True
    if clause.take("REORGANIZE PARTITION"):  # new lists of values may leave rows out, ranges cannot
        return not clause.has("IN")
    if clause.take("CONVERT TO"):
        effect.retyped.append(ALL_COLUMNS)
        return True
    if clause.take("RENAME"):
        if not clause.take("COLUMN"):
            clause.take("TO", "AS", "=")
            effect.renamed.append((clause.name(), table))
            effect.emptied.append(effect.renamed[-1][0])
        return False
    if clause.take("EXCHANGE", "CONVERT"):
        effect.emptied.append(second_table(clause))
        return False
    if clause.take("DROP"):
        kind = clause.take("INDEX", "KEY", "FOREIGN KEY", "CONSTRAINT")
        clause.skip(*_IF)
        effect.unlinks |= kind in ("FOREIGN KEY", "CONSTRAINT")
        effect.may_change_key |= kind in ("INDEX", "KEY", "CONSTRAINT")
        return bool(kind) and clause.peek().value.upper() != "PRIMARY"
    if verb := clause.take("ADD", "MODIFY", "CHANGE"):
        return _defines(verb, clause, table, effect)
    return _are_options(clause, effect)


def second_table(clause: TokenCursor) -> Name:
    """Return the table with which a partition is exchanged, or which it becomes or was."""
    clause.seek("TABLE")
    return clause.name()


def _defines(verb: str, clause: TokenCursor, table: Name, effect: StatementEffect) -> bool:
    """Like `_keeps_rows`, for a clause that defines an index or a column."""
    if clause.has("PRIMARY", "VERSIONING"):
        return False
    effect.may_change_key |= verb != "ADD" or clause.has("UNIQUE", "SERIAL")
    if verb == "ADD" and clause.take(*_INDEXES):
        return True
    if clause.has("KEY") and not clause.has("UNIQUE", "FOREIGN"):  # of a column, it is the primary
        return False
    if verb == "ADD":
        effect.read = [table]
        return True
    clause.skip("COLUMN", *_IF)
    effect.retyped.append(clause.identifier())
    return verb == "MODIFY" or clause.identifier() == effect.retyped[-1]


def _are_options(clause: TokenCursor, effect: StatementEffect) -> bool:
    while clause and not clause.take("PARTITION BY", "REMOVE PARTITIONING"):
        clause.take("DEFAULT")
        option = clause.take("ENGINE", *_OPTIONS)
        if not option:
            return False
        clause.take("=")
        value = clause.next().value
        if option == "ENGINE":
            effect.engine = value
    return True


# ---- statements that change rows


def _writes(sql: TokenCursor, *ends: str) -> StatementEffect:
    """Return the effect of a statement whose tables follow, up to one of the keywords `ends`."""
    sql.skip(*_MODIFIERS, "FROM")
    called = [
        name for name, is_called in TokenCursor(sql.rest(), sql.database).names() if is_called
    ]
    written = []
    depth = 0
    is_table = True
    while sql and not (depth == 0 and sql.take(*ends)):
        if is_table and sql.peek().keyword != "(":
            written.append(sql.name())
            is_table = False
            if not ends:
                break
        else:
            keyword = sql.next().keyword
            depth += {"(": 1, ")": -1}.get(keyword, 0)
            is_table |= keyword in (",", "JOIN", "STRAIGHT_JOIN", "FROM", "USING")
    return StatementEffect(written=written, called=called) if written else not_understood()


def _load(sql: TokenCursor) -> StatementEffect:
    sql.seek("INTO TABLE")
    return _writes(sql)


def _with(sql: TokenCursor) -> StatementEffect:
    verb = sql.seek("UPDATE", "DELETE")
    return _STATEMENTS[verb](sql) if verb else not_understood()


def _select(sql: TokenCursor) -> StatementEffect:
    """The server logs `SELECT db.f(…)` for a function that has changed rows."""
    return StatementEffect(written=[sql.name()], is_call=True)


_STATEMENTS: Final[dict[str, Callable[[TokenCursor], StatementEffect]]] = {
    "CREATE": _create, "DROP": _drop, "ALTER": _alter, "RENAME": _rename, "TRUNCATE": _truncate,
    "REPAIR": _repair, "INSERT": _writes, "REPLACE": _writes, "LOAD": _load, "WITH": _with,
    "UPDATE": lambda sql: _writes(sql, "SET"), "SELECT": _select,
    "DELETE": lambda sql: _writes(sql, "WHERE", "ORDER BY", "LIMIT", "RETURNING"),
    "GRANT": lambda _: StatementEffect(changes_rights=True),
    "REVOKE": lambda _: StatementEffect(changes_rights=True),
}  # fmt: skip
