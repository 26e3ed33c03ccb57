"""Describes objects of PostgreSQL as parts, and puts parts back that a replacement has lost.

A *part* is one item of the catalog, such as a column, a grant or a policy, with the statements that
make and undo it. Whatever else depends on an object is a part without a statement.

The rule it protects: `restore` compares the catalog with what was wanted, so nothing is lost
unnoticed.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import IntEnum
from typing import Any, Final, NamedTuple

from aegis_cluster.databases.errors import error_line, is_driver_error, is_unavailable

type Execute = Callable[..., Any]
"""Runs a statement with its parameters in the open transaction, and returns its cursor."""
type Object = tuple[int, int]
"""The oid of a catalog, and that of a row in it."""
type Key = tuple[str, str]
"""An object and its part, such as `("table items", "policy own")`. The object itself is ``""``."""
RELATIONS: Final = 1259
"""The oid of `pg_class`."""


class CreationOrder(IntEnum):
    """The order in which parts are made."""

    COLUMN = 1
    OBJECT = 2
    OWNER = 3
    DETAIL = 4
    INDEX = 5
    FOREIGN_KEY = 6
    REST = 7
    GRANT = 8
    CONTENTS = 9


class DefinitionPart(NamedTuple):
    """One part of a table's definition.

    digest: of its definition, whatever the schema.
    is_implicit: it follows from who has created the object.
    changed_by_xid: the transaction that has last changed it, if the catalog records that.
    """

    digest: str
    step: int
    create_sql: str | None
    undo: str | None
    is_implicit: bool
    changed_by_xid: str | None


class CannotPreserve(Exception):
    """A part cannot be kept. The text names it, and says why."""


_OBJECTS: Final = """
SELECT classid, objid FROM pg_depend d JOIN pg_namespace n ON n.oid = refobjid
WHERE refclassid = 'pg_namespace'::regclass AND deptype = 'n' AND objid >= 16384
    AND nspname !~ '^pg_' AND classid <> 'pg_statistic_ext'::regclass
    AND coalesce(n.oid = %s::regnamespace, nspname !~ '^aegis_rebuild_')
    AND NOT EXISTS (SELECT FROM pg_depend e
        WHERE (e.classid, e.objid, e.deptype) = (d.classid, d.objid, 'e'))
ORDER BY objid
"""
_GIVEN: Final = """
SELECT classid, objid, place, o.identity AS name,
    replace(replace(o.type, ' object', ''), 'composite ', '') AS kind
FROM unnest(%s::oid[], %s::oid[]) WITH ORDINALITY AS g (classid, objid, place),
    pg_identify_object(classid, objid, 0) o
WHERE o.identity IS NOT NULL
"""
_VIEWS: Final = """
WITH RECURSIVE above (oid, depth) AS (
    SELECT unnest(%s::oid[]), 0
    UNION
    SELECT ev_class, depth + 1 FROM above
        JOIN pg_depend ON (refclassid, refobjid) = ('pg_class'::regclass, above.oid)
        JOIN pg_rewrite r ON (classid, objid) = ('pg_rewrite'::regclass, r.oid)
    WHERE rulename = '_RETURN' AND ev_class <> above.oid AND depth < 100
        AND (depth > 0 OR coalesce(refobjsubid IN (0, (SELECT attnum FROM pg_attribute
            WHERE attrelid = above.oid AND attname = %s)), true))
)
SELECT 'pg_class'::regclass::oid, oid FROM above GROUP BY oid HAVING min(depth) > 0
ORDER BY max(depth), 2
"""
_PARTS: Final = f"""
WITH given AS ({_GIVEN}), rel AS (
    SELECT place, kind, name, 'ALTER ' || kind || ' ' || name || ' ' AS alter_it, c.*
    FROM given JOIN pg_class c ON (classid, objid) = ('pg_class'::regclass, c.oid)
), col AS (
    SELECT place, name, relkind, relowner, a.*, a.xmin AS made_by, quote_ident(attname) AS col,
        alter_it || 'ALTER ' || quote_ident(attname) AS alter_it,
        format_type(atttypid, atttypmod) AS type
    FROM rel JOIN pg_attribute a ON attrelid = rel.oid
    WHERE attnum > 0 AND NOT attisdropped AND relkind <> 'S'
), owned AS (
    SELECT place, relowner AS owner, relnamespace AS schema, relacl AS acl,
        CASE relkind WHEN 'S' THEN 'S' ELSE 'r' END::"char" AS class,
        CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END AS word FROM rel
    UNION ALL SELECT place, proowner, pronamespace, proacl, 'f', 'ROUTINE'
        FROM given JOIN pg_proc p ON (classid, objid) = ('pg_proc'::regclass, p.oid)
    UNION ALL SELECT place, typowner, typnamespace, typacl, 'T', 'TYPE'
        FROM given JOIN pg_type t ON (classid, objid) = ('pg_type'::regclass, t.oid)
), granted AS (
    SELECT place, owner, word, '' AS col, a.*, a.grantee = owner OR EXISTS (
            SELECT FROM pg_default_acl, aclexplode(defaclacl) d
            WHERE defaclrole = owner AND defaclnamespace IN (0, schema) AND defaclobjtype = class
                AND (d.grantee, d.privilege_type) = (a.grantee, a.privilege_type)) AS is_implicit
    FROM owned, aclexplode(coalesce(acl, acldefault(replace(class::text, 'S', 's')::"char", owner)))
        WITH ORDINALITY a
    UNION ALL SELECT place, relowner, 'TABLE', ' (' || col || ')', a.*, false
    FROM col, aclexplode(attacl) WITH ORDINALITY a
), con AS (
    SELECT place, c.*, conrelid::regclass::text AS holder FROM rel JOIN pg_constraint c
        ON conrelid = rel.oid
        OR confrelid = rel.oid AND conrelid NOT IN (SELECT oid FROM rel)
    WHERE contype NOT IN ('n', 't') AND conislocal AND conparentid = 0
), ind AS (
    SELECT place, alter_it, i.*, i.xmin AS made_by, quote_ident(c.relname) AS index, c.reloptions,
        c.reltablespace, c.relispartition
    FROM rel JOIN pg_index i ON indrelid = rel.oid JOIN pg_class c ON c.oid = indexrelid
), named AS (
    SELECT place, classid, objid, 0 AS sub, upper(kind) || ' ' || name AS name FROM given
    UNION ALL SELECT place, 'pg_class'::regclass, attrelid, attnum,
        'COLUMN ' || name || '.' || col FROM col
    UNION ALL SELECT place, classid, objid, 0, replace(upper(o.type), 'TABLE ', '') || ' ' || identity
    FROM (SELECT place, 'pg_constraint'::regclass, oid FROM con
        UNION SELECT place, 'pg_class'::regclass, indexrelid FROM ind
        UNION SELECT place, classid, objid FROM rel JOIN pg_depend
            ON (refclassid, refobjid, deptype) = ('pg_class'::regclass, rel.oid, 'a')
            WHERE classid::regclass::text IN ('pg_trigger', 'pg_policy', 'pg_rewrite')
    ) AS s (place, classid, objid), pg_identify_object(classid, objid, 0) o
), part (place, step, what, definition, make, undo, made_by, is_implicit, rank) AS (
    SELECT place, 2, '', concat_ws(' ', pg_get_partkeydef(oid),
            'PARTITION ' || pg_get_expr(relpartbound, oid), pg_get_viewdef(oid),
            (SELECT string_agg(inhparent::regclass::text, ',') FROM pg_inherits WHERE inhrelid = oid)),
        CASE WHEN relkind IN ('v', 'm') THEN concat(
            CASE relkind WHEN 'v' THEN 'CREATE OR REPLACE ' ELSE 'CREATE ' END, kind, ' ', name,
            ' AS ', rtrim(pg_get_viewdef(oid), ';'), CASE relkind WHEN 'm' THEN ' WITH NO DATA' END)
        END, NULL, coalesce(
            (SELECT xmin FROM pg_attribute WHERE attrelid = rel.oid AND attname = 'ctid'),
            (SELECT xmin FROM pg_rewrite WHERE ev_class = rel.oid AND rulename = '_RETURN')),
        false, 0::bigint
    FROM rel
    UNION ALL SELECT place, 2, '', concat_ws(' ', def,
            (SELECT string_agg(enumlabel, ',' ORDER BY enumsortorder) FROM pg_enum
                WHERE enumtypid = t.oid),
            format_type(nullif(typbasetype, 0), typtypmod), typdefault, typnotnull,
            (SELECT string_agg(pg_get_constraintdef(oid), ',' ORDER BY conname) FROM pg_constraint
                WHERE contypid = t.oid),
            (SELECT string_agg(attname || format_type(atttypid, atttypmod), ',' ORDER BY attnum)
                FROM pg_attribute WHERE attrelid = typrelid)), def, NULL, NULL, false, 0
    FROM given LEFT JOIN pg_type t ON (classid, objid) = ('pg_type'::regclass, t.oid),
        LATERAL (SELECT CASE WHEN kind IN ('function', 'procedure')
            THEN pg_get_functiondef(objid) END AS def) f
    WHERE classid <> 'pg_class'::regclass
    UNION ALL SELECT place, 1, 'column ' || col, concat_ws(' ', type, attcollation, attidentity,
            attgenerated),
        alter_it || ' TYPE ' || type || coalesce(' COLLATE ' || (SELECT oid::regcollation
            FROM pg_collation WHERE oid = attcollation AND oid <> 100), '')
            || ' USING ' || col || '::text::' || format_type(atttypid, -1),
        NULL, made_by, false, attnum FROM col WHERE relkind NOT IN ('v', 'm')
    UNION ALL SELECT place, 3, 'owner', NULL,
        'ALTER ' || kind || ' ' || name || ' OWNER TO ' || owner::regrole, NULL, NULL, true,
        (class = 'S')::int FROM given JOIN owned USING (place)
    UNION ALL SELECT place, 4, what || ' of ' || col, NULL, alter_it || ' SET ' || make,
        alter_it || ' ' || undo, NULL, false, attnum
    FROM col LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum), LATERAL (VALUES
        ('default', 'DEFAULT ' || pg_get_expr(adbin, adrelid), 'DROP DEFAULT'),
        ('NOT NULL', CASE WHEN attnotnull THEN 'NOT NULL' END, 'DROP NOT NULL'),
        ('statistics', 'STATISTICS ' || nullif(attstattarget, -1), 'SET STATISTICS -1'),
        ('options', '(' || array_to_string(attoptions, ',') || ')', NULL),
        ('compression', 'COMPRESSION ' || CASE attcompression WHEN 'p' THEN 'pglz'
            WHEN 'l' THEN 'lz4' END, 'SET COMPRESSION default'),
        ('storage', (SELECT 'STORAGE ' || CASE attstorage WHEN 'p' THEN 'PLAIN' WHEN 'm' THEN 'MAIN'
                WHEN 'e' THEN 'EXTERNAL' ELSE 'EXTENDED' END FROM pg_type
            WHERE oid = atttypid AND typstorage <> attstorage AND relkind <> 'v'), NULL)
    ) v (what, make, undo) WHERE make IS NOT NULL
    UNION ALL SELECT place, 4, what, NULL, alter_it || make, alter_it || undo, NULL, false, 0
    FROM rel, LATERAL (VALUES
        ('row-level security', CASE WHEN relrowsecurity THEN 'ENABLE ROW LEVEL SECURITY' END,
            'DISABLE ROW LEVEL SECURITY'),
        ('forced security', CASE WHEN relforcerowsecurity THEN 'FORCE ROW LEVEL SECURITY' END,
            'NO FORCE ROW LEVEL SECURITY'),
        ('UNLOGGED', CASE relpersistence WHEN 'u' THEN 'SET UNLOGGED' END, 'SET LOGGED'),
        ('tablespace', (SELECT 'SET TABLESPACE ' || quote_ident(spcname) FROM pg_tablespace
            WHERE oid = reltablespace), NULL),
        ('range', (SELECT format('AS %%s INCREMENT %%s MINVALUE %%s MAXVALUE %%s START %%s CACHE %%s'
                ' %%s CYCLE', seqtypid::regtype, seqincrement, seqmin, seqmax, seqstart, seqcache,
                CASE WHEN NOT seqcycle THEN 'NO' END) FROM pg_sequence WHERE seqrelid = oid), NULL)
    ) v (what, make, undo) WHERE make IS NOT NULL
    UNION ALL SELECT place, 4, 'option ' || option, NULL,
        format('%%sSET (%%s = %%L)', alter_it, option, option_value),
        alter_it || 'RESET (' || option || ')', NULL, false, rank
    FROM rel, LATERAL (SELECT option_name AS option, option_value, ordinality AS rank
            FROM pg_options_to_table(reloptions) WITH ORDINALITY
        UNION ALL SELECT 'toast.' || option_name, option_value, 0
            FROM pg_class t, pg_options_to_table(t.reloptions) WHERE t.oid = rel.reltoastrelid) o
    UNION ALL SELECT place, CASE contype WHEN 'f' THEN 6 ELSE 5 END,
        'constraint ' || quote_ident(conname) || ' of ' || holder, NULL,
        format('ALTER TABLE %%s ADD CONSTRAINT %%I %%s', holder, conname, pg_get_constraintdef(oid)),
        format('ALTER TABLE %%s DROP CONSTRAINT %%I', holder, conname),
        (SELECT xmin FROM pg_depend WHERE (classid, objid) = ('pg_constraint'::regclass, con.oid)
            AND deptype = 'a' LIMIT 1), false, 0 FROM con
    UNION ALL SELECT place, 5, 'index ' || index, NULL,
        replace(pg_get_indexdef(indexrelid), ' ON ONLY ', ' ON '),
        'DROP INDEX ' || indexrelid::regclass, made_by, false, 0 FROM ind
    WHERE NOT relispartition AND indexrelid NOT IN (SELECT conindid FROM con WHERE contype <> 'f')
    UNION ALL SELECT place, 7, what, NULL, make, undo, NULL, false, 0 FROM ind, LATERAL (VALUES
        ('clustering', CASE WHEN indisclustered THEN alter_it || 'CLUSTER ON ' || index END,
            alter_it || 'SET WITHOUT CLUSTER'),
        ('options of ' || index, 'ALTER INDEX ' || indexrelid::regclass || ' SET ('
            || array_to_string(reloptions, ',') || ')', NULL),
        ('tablespace of ' || index, (SELECT 'ALTER INDEX ' || indexrelid::regclass
            || ' SET TABLESPACE ' || quote_ident(spcname) FROM pg_tablespace
            WHERE oid = reltablespace), NULL)
    ) v (what, make, undo) WHERE make IS NOT NULL
    UNION ALL SELECT place, 7, 'replica identity', NULL, alter_it || 'REPLICA IDENTITY '
        || CASE relreplident WHEN 'f' THEN 'FULL' WHEN 'n' THEN 'NOTHING' ELSE 'USING INDEX '
            || (SELECT index FROM ind WHERE indrelid = oid AND indisreplident) END,
        alter_it || 'REPLICA IDENTITY DEFAULT', NULL, false, 0
    FROM rel WHERE relkind IN ('r', 'p') AND relreplident <> 'd'
    UNION ALL SELECT place, 7, lower(word) || ' ' || quote_ident(part_name), NULL,
        rtrim(make, ';') || coalesce('; ' || alter_it || CASE state WHEN 'D' THEN 'DISABLE '
            WHEN 'R' THEN 'ENABLE REPLICA ' WHEN 'A' THEN 'ENABLE ALWAYS ' END
            || word || ' ' || quote_ident(part_name), ''),
        format('DROP %%s %%I ON %%s', word, part_name, name), made_by, false, 0
    FROM rel, LATERAL (
        SELECT 'TRIGGER', tgname, pg_get_triggerdef(oid), tgenabled, xmin FROM pg_trigger
            WHERE tgrelid = rel.oid AND NOT tgisinternal AND tgparentid = 0
        UNION ALL SELECT 'RULE', rulename, pg_get_ruledef(oid), ev_enabled, xmin FROM pg_rewrite
            WHERE ev_class = rel.oid AND rulename <> '_RETURN'
        UNION ALL SELECT 'POLICY', polname, concat('CREATE POLICY ', quote_ident(polname), ' ON ',
                name, CASE WHEN NOT polpermissive THEN ' AS RESTRICTIVE' END, ' FOR ',
                CASE polcmd WHEN 'r' THEN 'SELECT' WHEN 'a' THEN 'INSERT' WHEN 'w' THEN 'UPDATE'
                    WHEN 'd' THEN 'DELETE' ELSE 'ALL' END, ' TO ',
                (SELECT string_agg(CASE r WHEN 0 THEN 'PUBLIC' ELSE r::regrole::text END, ', ')
                    FROM unnest(polroles) r),
                ' USING (' || pg_get_expr(polqual, polrelid) || ')',
                ' WITH CHECK (' || pg_get_expr(polwithcheck, polrelid) || ')'), 'O', xmin
            FROM pg_policy WHERE polrelid = rel.oid
    ) p (word, part_name, make, state, made_by)
    UNION ALL SELECT place, 7, 'statistics ' || quote_ident(stxname), NULL,
        pg_get_statisticsobjdef(s.oid) || coalesce('; ALTER STATISTICS ' || identity
            || ' SET STATISTICS ' || nullif(stxstattarget, -1), '')
            || coalesce('; COMMENT ON STATISTICS ' || identity || ' IS '
                || quote_literal(obj_description(s.oid, 'pg_statistic_ext')), '')
            || '; ALTER STATISTICS ' || identity || ' OWNER TO ' || stxowner::regrole,
        'DROP STATISTICS ' || identity, NULL, false, 0
    FROM rel JOIN pg_statistic_ext s ON stxrelid = rel.oid,
        pg_identify_object('pg_statistic_ext'::regclass, s.oid, 0)
    UNION ALL SELECT place, 8, concat('grant of ', privilege_type, col, ' to ', who, option,
            ' by ' || nullif(grantor, owner)::regrole), '',
        format('GRANT %%s%%s ON %%s %%s TO %%s%%s', privilege_type, col, word, name, who, option),
        format('REVOKE %%s%%s ON %%s %%s FROM %%s', privilege_type, col, word, name, who),
        NULL, is_implicit, ordinality
    FROM granted JOIN given USING (place), LATERAL (SELECT
        CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS who,
        CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END AS option) w
    UNION ALL SELECT place, 9, 'comment on ' || name, NULL,
        format('COMMENT ON %%s IS %%L', name, description), 'COMMENT ON ' || name || ' IS NULL',
        NULL, false, 0
    FROM named JOIN pg_description ON (classoid, objoid, objsubid) = (classid, objid, sub)
    UNION ALL SELECT place, 9, provider || ' label of ' || name, NULL,
        format('SECURITY LABEL FOR %%I ON %%s IS %%L', provider, name, label), NULL, NULL, false, 0
    FROM named JOIN pg_seclabel ON (classoid, objoid, objsubid) = (classid, objid, sub)
    UNION ALL SELECT place, 9, 'contents', NULL, 'REFRESH ' || kind || ' ' || name, NULL, NULL,
        false, 0 FROM rel WHERE relkind = 'm' AND relispopulated
    UNION ALL SELECT DISTINCT place, 9, coalesce('membership in the publication ' || pubname,
            'dependent ' || o.type || ' ' || identity), '', NULL, NULL, NULL::xid, false, 0
    FROM (SELECT place, classid, objid FROM given
            UNION ALL SELECT place, 'pg_type'::regclass, unnest(ARRAY[t.oid, typarray])
                FROM rel JOIN pg_type t ON t.oid = reltype) g
        JOIN pg_depend d ON (refclassid, refobjid) = (g.classid, g.objid) AND deptype IN ('n', 'a')
        LEFT JOIN pg_publication_rel m ON (d.classid, d.objid) = (m.tableoid, m.oid)
        LEFT JOIN pg_publication p ON p.oid = prpubid,
        pg_identify_object(d.classid, d.objid, d.objsubid) o
    WHERE (d.classid, d.objid) NOT IN (SELECT classid, objid FROM named)
        AND (d.classid, d.objid) NOT IN (SELECT d.classid, indexrelid FROM ind)
        AND NOT EXISTS (SELECT FROM pg_depend h JOIN given m
                ON (h.refclassid, h.refobjid) = (m.classid, m.objid)
            WHERE (h.classid, h.objid) = (d.classid, d.objid) AND h.deptype IN ('a', 'i')
                AND h.classid NOT IN ('pg_class'::regclass, 'pg_publication_rel'::regclass))
        AND NOT EXISTS (SELECT FROM pg_constraint c
            WHERE (c.tableoid, c.oid) = (d.classid, d.objid) AND conparentid <> 0)
)
SELECT kind || ' ' || name, what, coalesce(definition, make), step, make, undo, is_implicit,
    made_by::text
FROM part JOIN given USING (place) ORDER BY step, CASE step WHEN 3 THEN rank END, place, rank, what
"""  # noqa: E501


class Catalog:
    """Reads the catalog in an open transaction.

    schemas: quoted; names leave these out.
    """

    def __init__(self, execute: Execute, *schemas: str) -> None:
        self.execute = execute
        self._prefix = re.compile(rf'(?<![\w".])(?:{"|".join(map(re.escape, schemas))})\.')

    def objects(self, schema: str | None = None) -> list[Object]:
        """Return the tables, views, functions, types and so on of a schema, or of all."""
        return list(self.execute(_OBJECTS, [schema]).fetchall())

    def named(self, objects: Iterable[Object]) -> dict[str, Object]:
        """Return those objects that still exist, by their names in keys."""
        query = f"SELECT kind || ' ' || name, classid, objid FROM ({_GIVEN}) g ORDER BY place"
        rows = self.execute(query, _arrays(objects)).fetchall()
        return {self._plain(name): (catalog, oid) for name, catalog, oid in rows}

    def views_on(self, objects: Iterable[Object], column: str | None = None) -> list[Object]:
        """Return the other views that read objects or a column, each after those that it reads."""
        relations = [oid for catalog, oid in objects if catalog == RELATIONS]
        return list(self.execute(_VIEWS, [relations, column]).fetchall())

    def parts(self, objects: Iterable[Object]) -> dict[Key, DefinitionPart]:
        """Return the parts of objects, in the order in which they can be made."""
        parts = {}
        for name, what, definition, *rest in self.execute(_PARTS, _arrays(objects)).fetchall():
            digest = hashlib.blake2b(self._plain(definition or "").encode(), digest_size=8)
            parts[self._plain(name), self._plain(what)] = DefinitionPart(digest.hexdigest(), *rest)
        return parts

    def drop(self, objects: Iterable[Object]) -> None:
        """Drop objects from the last to the first, but nothing that depends on them."""
        for given in reversed([*objects]):
            query = f"SELECT 'DROP ' || kind || ' ' || name FROM ({_GIVEN}) g"
            for (statement,) in self.execute(query, _arrays([given])).fetchall():
                self.execute(statement)

    def restore(self, wanted: Mapping[Key, DefinitionPart], *, checks_rows: bool = True) -> None:
        """Give objects exactly these parts.

        checks_rows: also check foreign keys.

        Raises `CannotPreserve`.
        """
        names = {name for name, _ in wanted}
        if not checks_rows:
            keys = {
                k: p
                for k, p in wanted.items()
                if p.step == CreationOrder.FOREIGN_KEY and p.create_sql
            }
            wanted = {
                **wanted,
                **{k: p._replace(create_sql=f"{p.create_sql} NOT VALID") for k, p in keys.items()},
            }
        now = self._parts_of(names)
        for step in CreationOrder:
            extra = [k for k, p in now.items() if p.step == step and not _is_in(k, p, wanted)]
            missing = [k for k, p in wanted.items() if p.step == step and not _is_in(k, p, now)]
            for key in extra:
                self._run(key, now[key].undo)
            if extra and step == CreationOrder.GRANT:  # a REVOKE may take more than one with it
                now = self._parts_of(names)
                missing = [k for k, p in wanted.items() if p.step == step and k not in now]
            for key in missing:
                self._run(key, wanted[key].create_sql)
            now = self._parts_of(names) if extra or missing else now
        for key, part in (*wanted.items(), *now.items()):
            is_unchecked = not checks_rows and part.step == CreationOrder.FOREIGN_KEY
            if not (is_unchecked or (_is_in(key, part, now) and _is_in(key, part, wanted))):
                raise CannotPreserve(f"{label(key)} would not stay as it is")

    def _parts_of(self, names: Collection[str]) -> dict[Key, DefinitionPart]:
        there = self.named(self.objects())
        return self.parts(found for name, found in there.items() if name in names)

    def _run(self, key: Key, statement: str | None) -> None:
        try:
            if statement is not None:
                self.execute(statement)
        except Exception as error:
            if is_unavailable(error) or not is_driver_error(error):
                raise
            raise CannotPreserve(f"{label(key)} cannot be kept: {error_line(error)}") from error

    def _plain(self, text: str) -> str:
        return self._prefix.sub("", text)


def label(key: Key) -> str:
    name, what = key
    return f"the {what} of the {name}" if what else f"the {name}"


def _is_in(key: Key, part: DefinitionPart, parts: Mapping[Key, DefinitionPart]) -> bool:
    return key in parts and parts[key].digest == part.digest


def _arrays(objects: Iterable[Object]) -> list[list[int]]:
    listed = [*objects]
    return [[catalog for catalog, _ in listed], [oid for _, oid in listed]]
