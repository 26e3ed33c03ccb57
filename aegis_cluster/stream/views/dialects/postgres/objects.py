"""Looks up the types, functions and relations that a tree names by their ids.

The tree is PostgreSQL's analyzed query (`pg_node_tree`). The allow-list names the functions and
operators that can be translated to DuckDB's SQL.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.cdc.postgres.types import FIRST_USER_OID
from aegis_cluster.stream.views.dialects.postgres.trees import PgNode, tree_in

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.connection import RunQuery

_TYPE: Final = """
SELECT typname, typtype, typbasetype, CASE WHEN typcategory = 'A' THEN typelem ELSE 0 END, typlen,
    format_type(oid, NULL),
    ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder)
FROM pg_type t WHERE oid = %s
"""
_FUNCTION: Final = r"""
WITH RECURSIVE called (oid) AS (
    SELECT %s::oid UNION
    SELECT callee.oid FROM called JOIN pg_proc p USING (oid), pg_proc callee
    WHERE p.oid >= 16384 AND callee.oid >= 16384 AND p.prolang NOT IN (12, 13) AND (
        lower(callee.proname) = ANY (regexp_split_to_array(lower(p.prosrc), '[^[:alnum:]_$]+'))
        OR p.prosqlbody::text ~ ('funcid ' || callee.oid || ' ')))
SELECT proname, proargtypes::oid[]::int8[], provolatile, has_query FROM pg_proc, (
    SELECT bool_or(prosqlbody::text ~ 'RANGETBLREF' OR prosrc ~* '\m(from|execute|table)\M'
        OR provolatile <> 'i' AND oid <> %s) IS TRUE
    FROM called JOIN pg_proc p USING (oid)) AS bodies (has_query)
WHERE oid = %s
"""
"""The functions that a body names count too. The languages 12 and 13 are compiled."""
_RELATION: Final = """
WITH RECURSIVE parts (oid) AS (
    SELECT %s::oid UNION SELECT inhrelid FROM pg_inherits JOIN parts ON inhparent = parts.oid)
SELECT nspname, relname, relkind, relrowsecurity, pg_has_role(relowner, 'USAGE'),
    pg_get_userbyid(relowner) = current_user, (SELECT count(*) > 1 FROM parts),
    (SELECT count(*) > 1 FROM pg_class WHERE relname = c.relname AND relkind IN ('r', 'p')),
    (SELECT bool_and(p.relkind = 'p' OR p.relkind = 'r' AND p.relpersistence = 'p'
        AND p.relreplident <> 'n' AND NOT row_security_active(p.oid) AND EXISTS (
            SELECT FROM pg_index WHERE indrelid = p.oid AND indimmediate
            AND (indisprimary OR indisreplident)))
        FROM parts JOIN pg_class p USING (oid)),
    (SELECT ev_action FROM pg_rewrite WHERE ev_class = c.oid AND relkind = 'v' AND ev_type = '1'),
    concat_ws(' ', c.oid, relowner, relrowsecurity, row_security_active(c.oid), relacl, reloptions,
        (SELECT string_agg(xmin::text, ' ' ORDER BY oid) FROM pg_policy WHERE polrelid = c.oid),
        (SELECT string_agg(xmin::text, ' ' ORDER BY oid) FROM pg_rewrite WHERE ev_class = c.oid)),
    ARRAY(SELECT attnum FROM pg_attribute WHERE attrelid = c.oid AND attnotnull),
    ARRAY(SELECT pubname::text FROM pg_publication u WHERE pg_has_role(pubowner, 'USAGE')
        AND pubname ~ '^aegis_' AND NOT EXISTS (
            SELECT FROM parts JOIN pg_class p USING (oid) WHERE p.relkind = 'r'
            AND p.oid NOT IN (SELECT relid FROM pg_get_publication_tables(u.pubname::text))))
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = %s
"""
_COLUMNS: Final = """
SELECT attnum, attname, atttypid FROM pg_attribute
WHERE attrelid = %s AND attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
_ENUM_TO_JSON: Final = """
SELECT FROM pg_cast JOIN pg_type t ON t.oid = castsource
WHERE typtype = 'e' AND casttarget IN ('json'::regtype, 'jsonb'::regtype)
"""
_ATTRIBUTES: Final = "SELECT attnum, attname FROM pg_attribute WHERE attrelid = %s AND attnum > 0"


class PgType(NamedTuple):
    """A type, or the one below a domain.

    name: as the allow-list has it: `int4`, `anyenum`, `_text`. Those of users begin with `user `.
    title: for people.
    item: the id of an array's items, or 0.
    size: in bytes; -1 if it varies.
    """

    oid: int
    name: str
    title: str
    item: int
    size: int
    is_pseudo: bool
    members: tuple[str, ...]


class PgFunction(NamedTuple):
    """A function or an operator.

    signature: as the allow-list has it: `lower(text)`, `+(int4,int8)`.
    title: for people.
    volatility: as in `pg_proc`.
    has_query: whether its body, or a function that it calls, may read a table.
    """

    name: str
    signature: str
    title: str
    is_built_in: bool
    volatility: str = "i"
    has_query: bool = False


class PgRelation(NamedTuple):
    """A table or a view.

    feed_name: the name to give to a CDC connector.
    obstacle: why CDC cannot capture its changes; empty if it can.
    has_parts: it has partitions or inheritance children.
    query: that of a plain view.
    version: changes with its definition, owner and policies.
    not_null: the numbers of its columns without nulls.
    publications: those of the user that have it; None if the user can add it to any.
    """

    name: str
    full_name: str
    feed_name: str
    obstacle: str
    has_parts: bool
    has_policies: bool
    is_of_another_user: bool
    query: PgNode | None
    version: str
    not_null: list[int]
    publications: list[str] | None

    def obstacle_in(self, publication: str) -> str:
        if self.obstacle or self.publications is None or publication in self.publications:
            return self.obstacle
        return "belongs to another user"


class PgObjects:
    """The objects of one database. It asks once for each."""

    def __init__(self, ask: RunQuery) -> None:
        self._ask = ask
        self.type = cache(self._type)
        self.function = cache(self._function)
        self.operator = cache(self._operator)
        self.relation = cache(self._relation)
        self.attributes = cache(self._attributes)
        self.has_enum_with_json_cast = cache(lambda: bool(ask(_ENUM_TO_JSON)))

    def _type(self, oid: int) -> PgType:
        ((name, kind, base, item, size, title, members),) = self._ask(_TYPE, oid)
        if base:
            return self._type(base)
        if oid >= FIRST_USER_OID:
            name = "anyenum" if kind == "e" else f"user {name}"
        return PgType(oid, name, title, item, size, kind == "p", tuple(members))

    def _function(self, oid: int) -> PgFunction:
        ((name, arguments, volatility, has_query),) = self._ask(_FUNCTION, oid, oid, oid)
        types = [*map(self.type, arguments)]
        title = f"{name}({', '.join(kind.title for kind in types)})"
        signature = _signature(oid, name, types)
        is_built_in = oid < FIRST_USER_OID
        return PgFunction(name, signature, title, is_built_in, volatility, has_query)

    def _operator(self, oid: int) -> PgFunction:
        query = "SELECT oprname, oprleft, oprright FROM pg_operator WHERE oid = %s"
        ((name, *sides),) = self._ask(query, oid)
        types = [self.type(side) for side in sides if side]
        title = " ".join([*(kind.title for kind in types[:-1]), name, types[-1].title])
        return PgFunction(name, _signature(oid, name, types), title, oid < FIRST_USER_OID)

    def _relation(self, oid: int) -> PgRelation:
        (row,) = self._ask(_RELATION, oid, oid)
        (
            schema, name, kind, has_policies, has_owner_role, is_owner, has_parts,
            is_name_ambiguous, has_key, tree, version, not_null, publications,
        ) = row  # fmt: skip
        full_name = f"{schema}.{name}"
        obstacle = ""
        if kind not in "rp" or oid < FIRST_USER_OID:
            obstacle = "is no table of the database's users"
        elif not has_key:
            obstacle = "has no primary key, no log, or row security"
        elif {*full_name} & {*"*?["} or "." in name:
            obstacle = "has a name that looks like a pattern"
        feed_name = name if schema == "public" and not is_name_ambiguous else full_name
        query = tree and tree_in(tree)[0]
        return PgRelation(
            name,
            full_name,
            feed_name,
            obstacle,
            has_parts,
            has_policies,
            not is_owner,
            query,
            version,
            not_null,
            None if has_owner_role else publications,
        )

    def label(self, oid: int) -> str:
        """Return a member of an enumeration."""
        return str(self._ask("SELECT enumlabel FROM pg_enum WHERE oid = %s", oid)[0][0])

    def columns(self, oid: int) -> list[tuple[int, str, int]]:
        """Return the number, the name and the type of each column of a relation."""
        return self._ask(_COLUMNS, oid)

    def _attributes(self, oid: int) -> dict[int, str]:
        return dict(self._ask(_ATTRIBUTES, oid))


def _signature(oid: int, name: str, types: list[PgType]) -> str:
    owner = "" if oid < FIRST_USER_OID else "user "
    return f"{owner}{name}({','.join(kind.name for kind in types)})"
