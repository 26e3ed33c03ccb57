"""Says which values the columns of captured tables have, by their declared types."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.schemas.catalog import MYSQL, POSTGRES, SQLITE

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Column

_BIG = "bigint"
_FLOAT = "double precision"
_NUMERIC = "numeric"
_TEXT = "text"
_LOCAL = "timestamp without time zone"
_INSTANT = "timestamp with time zone"
TYPES_SENT_AS_TEXT: Final = ("interval", "inet", "cidr", "macaddr", "time with time zone")
"""Types of every PostgreSQL whose values change events have as text."""
_WIDEST: Final = {
    POSTGRES: {
        **dict.fromkeys(("smallint", "integer", _BIG, "oid"), _BIG),
        **dict.fromkeys(("real", _FLOAT), _FLOAT),
        **dict.fromkeys((_TEXT, "character varying", "character", "enum", "citext", "name"), _TEXT),
        **dict.fromkeys(("json", "jsonb"), "jsonb"),
        **{name: name for name in (_NUMERIC, "boolean", "bytea", "uuid", "date")},
        **{name: name for name in TYPES_SENT_AS_TEXT},
        **{name: name for name in (_LOCAL, _INSTANT, "time without time zone")},
    },
    MYSQL: {
        **dict.fromkeys(("tinyint", "smallint", "mediumint", "int", _BIG, "year", "bit"), _BIG),
        **dict.fromkeys(("float", "double"), _FLOAT),
        **dict.fromkeys(("char", "varchar", "enum", "set", "time"), _TEXT),
        **{f"{size}text": _TEXT for size in ("", "tiny", "medium", "long")},
        **{f"{size}blob": "bytea" for size in ("", "tiny", "medium", "long")},
        "binary": "bytea", "varbinary": "bytea", "decimal": _NUMERIC, "json": "jsonb",
        "date": "date", "datetime": _LOCAL, "timestamp": _INSTANT, "uuid": "uuid",
    },
}  # fmt: skip
_AFFINITIES: Final = (
    ("int", _BIG), ("char", _TEXT), ("clob", _TEXT), ("text", _TEXT), ("blob", "bytea"),
    ("real", _FLOAT), ("floa", _FLOAT), ("doub", _FLOAT), ("num", _NUMERIC), ("dec", _NUMERIC),
)  # fmt: skip
"""SQLite goes by parts of a type's name, in this order. Other types may have any values."""
_KINDS: Final = {
    **dict.fromkeys((_BIG, _FLOAT, _NUMERIC), "number"),
    **dict.fromkeys((_TEXT, "uuid", *TYPES_SENT_AS_TEXT), "text"),
}
"""Keys of the same kind can be equal. Each other type is a kind of its own."""


class Field(NamedTuple):
    """A field with the values of a column, or of an aggregate.

    It `is_certain` unless a user's function may have changed it.

    table: the full name of the table that has the column.
    is_exact: a sink is to give it this very type of PostgreSQL.
    """

    column: Column
    # The kind of database whose type the column has; empty if that is unknown.
    connector: str = ""
    table: str = ""
    is_certain: bool = True
    is_exact: bool = False

    @property
    def may_be_tuple(self) -> bool:
        """Whether it may be a whole composite key."""
        is_unknown = not (self.connector or self.column.name == "rowid")
        return is_unknown or self.column.is_array or self.column.base.startswith("json")

    def __str__(self) -> str:
        return f"{self.column.name} {self.column.type}".strip()


def widest_type(field: Field) -> str:
    """Return a type of PostgreSQL for a field's values, which stays when its column is widened.
    Empty: only the values show the type."""
    base = field.column.base
    if field.connector == SQLITE:
        return next((kind for part, kind in _AFFINITIES if part in base), "")
    kind = _WIDEST.get(field.connector, {}).get(base, "")
    return f"{kind}[]" if kind and field.column.is_array else kind


def of_total(field: Field, *, is_mean: bool) -> str:
    """Return the type of a field's sum or mean; empty if it is not known."""
    kind = widest_type(field)
    if kind == _BIG and is_mean:
        return _FLOAT
    return kind if kind in (_BIG, _FLOAT, _NUMERIC, "interval") else ""


def mismatch(first: Field, other: Field) -> str:
    """Return why two fields' values differ where their database would find them equal, or "" if
    they need not."""
    kinds = [_KINDS.get(kind, kind) for kind in map(widest_type, (first, other))]
    if "" in kinds or "jsonb" in kinds:
        return ""
    if kinds[0] != kinds[1]:
        return f"no {first.column.type} equals a {other.column.type}"
    padded = [field.column.type for field in (first, other) if _is_padded(field)]
    if padded and first.column.type != other.column.type:
        return f"the values of a {padded[0]} end in spaces"
    return ""


def _is_padded(field: Field) -> bool:
    is_fixed = field.connector == POSTGRES and field.column.base == "character"
    return is_fixed and field.column.type != "character(1)"
