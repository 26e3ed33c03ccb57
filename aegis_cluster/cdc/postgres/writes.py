"""Finds published tables whose updates and deletes PostgreSQL refuses.

It refuses them if the publication cannot send the table's replica identity. A migration can have
that effect at any time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.connection import RunQuery

_BLOCKED: Final = """
SELECT * FROM (
    SELECT c.oid::regclass::text, r.oid IS NOT NULL AND NOT (narrowed.columns OR narrowed.rows),
    CASE
        WHEN c.relreplident <> 'f' AND i.indkey IS NULL THEN 'no_identity'
        WHEN narrowed.columns AND (c.relreplident = 'f' OR NOT key.columns <@ {listed})
            THEN 'column_list'
        WHEN narrowed.rows AND NOT narrowed.columns AND c.relreplident <> 'f' AND EXISTS (
            SELECT FROM pg_depend WHERE classid = 'pg_publication_rel'::regclass AND objid = r.oid
            AND refobjsubid > 0 AND refobjsubid <> ALL (key.columns)) THEN 'row_filter'
        WHEN NOT {checks_generated} THEN NULL
        WHEN 'v' = ANY (generated.kinds) THEN 'virtual'
        WHEN 's' = ANY (generated.kinds) AND NOT narrowed.columns AND NOT {sends_generated}
            THEN 'stored'
    END AS cause
    FROM pg_publication p CROSS JOIN pg_get_publication_tables(p.pubname::text) t
    JOIN pg_class c ON c.oid = t.relid AND c.relkind = 'r'
    LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid AND r.prrelid = c.oid
    LEFT JOIN pg_index i ON i.indrelid = c.oid AND i.indimmediate AND i.indisvalid AND CASE
        c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END,
    LATERAL (SELECT {listed} IS NOT NULL AS columns, {filter} IS NOT NULL AS rows) narrowed,
    LATERAL (SELECT (i.indkey::int2[])[:i.indnkeyatts - 1] AS columns) key,
    LATERAL (SELECT ARRAY(
        SELECT attgenerated::text FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> ''
        AND NOT attisdropped AND (c.relreplident = 'f' OR attnum = ANY (key.columns))) AS kinds
    ) generated
    WHERE p.pubname = %s AND (p.pubupdate OR p.pubdelete)
) tables WHERE cause IS NOT NULL ORDER BY 1
"""
_CAUSES: Final = {
    "no_identity": "has no replica identity",
    "column_list": "is published with a list of columns that does not cover its replica identity",
    "row_filter": "is published with a filter on columns outside of its replica identity",
    "virtual": "has a virtual generated column in its replica identity",
    "stored": "has a generated column in its replica identity, which is not published",
}
WITH_FILTERS: Final = 15
WITH_GENERATED: Final = 18
"""From this version on, a publication may send stored generated columns, and has to if they are in
a replica identity."""


class BlockedTable(NamedTuple):
    """name: in SQL.
    can_leave: the connector can take it out of the publication, and put it back as it was.
    """

    name: str
    can_leave: bool
    cause: str

    @property
    def problem(self) -> str:
        return (
            f"PostgreSQL refuses the application's UPDATE and DELETE of {self.name}, which is"
            f" published and {_CAUSES[self.cause]}."
        )

    def remedy(self, publication: str) -> str:
        """publication: its name in SQL."""
        alter = f"ALTER PUBLICATION {publication}"
        match self.cause:
            case "no_identity":
                return f"Add a primary key, or run: ALTER TABLE {self.name} REPLICA IDENTITY FULL"
            case "stored":
                return f"Run: {alter} SET (publish_generated_columns = stored)"
            case "virtual":
                return (
                    "Give it a primary key of other columns, and run: ALTER TABLE"
                    f" {self.name} REPLICA IDENTITY DEFAULT"
                )
        return f"Run: {alter} DROP TABLE {self.name}; {alter} ADD TABLE {self.name}"


def blocked_tables(ask: RunQuery, publication: str, version: int) -> list[BlockedTable]:
    query = _BLOCKED.format(
        listed="r.prattrs::int2[]" if version >= WITH_FILTERS else "NULL::int2[]",
        filter="r.prqual" if version >= WITH_FILTERS else "NULL",
        checks_generated=version >= WITH_GENERATED,
        sends_generated="p.pubgencols = 's'" if version >= WITH_GENERATED else "false",
    )
    return [*map(BlockedTable._make, ask(query, publication))]
