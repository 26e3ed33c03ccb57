"""Draws how PostgreSQL stores the tables of a trial, and adds tables with less usual columns.

A table may have partitions, heirs, a replica identity and domains, none of which changes what a
query returns. `tickets` and `desks` have composite keys, an enum, intervals and a `char(n)`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.stream import Avg, Max, Min, Sum
from chaos.tables.queries import Query

if TYPE_CHECKING:
    from random import Random

    from chaos.tables.queries import Tables

PLAIN, FULL, INDEXED, RANGES, HASHES, HEIRS = LAYOUTS = (
    "plain", "full", "indexed", "ranges", "hashes", "heirs",
)  # fmt: skip
TICKETS, SPLIT = 16, 4
SITES: Final = ("a", "bc", "def")
INTERVALS: Final = ("9 days", "10 days", "23 hours", "-1 day 2 hours", "1 mon 1 day", "0.25 secs")
"""No two are equally long, so that one of them is the largest."""
_TICKETS: Final = "id int, site code, desk int, level level, took interval"
_TYPES: Final = (
    "CREATE DOMAIN amount AS numeric(10, 2)",
    "CREATE DOMAIN code AS char(4)",
    "CREATE TYPE grade AS ENUM ('low', 'high', 'extreme')",
    "CREATE DOMAIN level AS grade",
)


class Schema:
    """The layouts of one trial. partitions: of its feed."""

    def __init__(self, rng: Random, partitions: int) -> None:
        layouts = [layout for layout in LAYOUTS if layout != INDEXED or partitions == 1]
        names = "users", "orders", "banks", "accounts", "desks"
        self._rng, self._levels = rng, ["low", "high", "extreme"]
        self.layouts = dict(zip(names, rng.sample(layouts, len(names)), strict=True))
        self._composite_key = rng.sample(["site", "id"], 2)
        self._migrations = 0

    def created(self, statements: list[str]) -> list[str]:
        """Return the statements that create and fill all tables, for those of plain ones."""
        created = [*_TYPES]
        for statement in statements:
            if statement.startswith("CREATE TABLE"):
                name, _, columns = statement.removeprefix("CREATE TABLE ")[:-1].partition(" (")
                columns = columns.replace(" PRIMARY KEY", "").replace("numeric(10, 2)", "amount")
                created += self._table(name, columns, "id")
            else:
                created.append(statement)
        return [
            *created,
            *self._table("desks", "id int, site code, floor int", ", ".join(self._composite_key)),
            f"CREATE TABLE tickets ({_TICKETS}, PRIMARY KEY (site, id)) PARTITION BY RANGE (id)",
            f"CREATE TABLE tickets_0 PARTITION OF tickets FOR VALUES FROM (0) TO ({SPLIT})",
            "CREATE TABLE tickets_rest PARTITION OF tickets DEFAULT",
            *(
                f"INSERT INTO desks (id, site, floor) VALUES ({n}, '{site}', {n + len(site) % 2})"
                for n in range(2)
                for site in SITES
            ),
            *(self._ticket("tickets", n) for n in range(0, TICKETS, 2)),
        ]

    def _table(self, name: str, columns: str, key: str) -> list[str]:
        create, layout = f"CREATE TABLE {name} ({columns}, PRIMARY KEY ({key}))", self.layouts[name]
        part = f"CREATE TABLE {name}_{{}} PARTITION OF {name}"
        return {
            PLAIN: [create],
            FULL: [create, f"ALTER TABLE {name} REPLICA IDENTITY FULL"],
            INDEXED: [
                create,
                f"ALTER TABLE {name} ADD number serial UNIQUE",
                f"ALTER TABLE {name} REPLICA IDENTITY USING INDEX {name}_number_key",
            ],
            RANGES: [
                f"{create} PARTITION BY RANGE (id)",
                f"{part.format('a')} FOR VALUES FROM (0) TO (1)",
                f"{part.format('b')} DEFAULT PARTITION BY LIST (id)",
                f"{part.format('c')}_b FOR VALUES IN (2, 5, 7)",
                f"{part.format('d')}_b DEFAULT",
            ],
            HASHES: [
                f"{create} PARTITION BY HASH (id)",
                *(f"{part.format(n)} FOR VALUES WITH (MODULUS 2, REMAINDER {n})" for n in (0, 1)),
            ],
            HEIRS: [
                create,
                f"CREATE TABLE {name}_old (own int, PRIMARY KEY ({key})) INHERITS ({name})",
            ],
        }[layout]

    def _ticket(self, table: str, key: int) -> str:
        rng = self._rng
        values = [
            rng.randrange(3),
            *(f"'{rng.choice(choices)}'" for choices in (self._levels, INTERVALS)),
        ]
        listed = ", ".join("NULL" if rng.random() < 0.15 else str(value) for value in values)
        return f"INSERT INTO {table} VALUES ({key}, '{rng.choice(SITES)}', {listed})"

    def within(self, transaction: list[str]) -> list[str]:
        """Add changes that depend on the layouts to a transaction."""
        rng, (begin, *rest) = self._rng, transaction
        key, other = rng.sample(range(TICKETS), 2)
        more = [
            f"DELETE FROM tickets WHERE id IN ({key}, {other})",
            self._ticket("tickets", key),
            f"UPDATE tickets SET id = {other} WHERE id = {rng.randrange(TICKETS)}",
            f"UPDATE desks SET floor = {rng.randrange(3)} WHERE site = '{rng.choice(SITES)}'",
        ]
        for name, layout in self.layouts.items():
            some = f"WHERE id % 3 = {rng.randrange(3)}"
            if layout == INDEXED:
                more.append(f"UPDATE {name} SET number = DEFAULT {some}")
            elif layout == HEIRS:
                # An added column comes after the heir's own one.
                row = f"jsonb_populate_record(NULL::{name}_old, to_jsonb(moved))"
                more.append(
                    f"WITH moved AS (DELETE FROM ONLY {name} {some} RETURNING *)"
                    f" INSERT INTO {name}_old SELECT it.* FROM moved, {row} it"
                )
        return [begin, *more, *rest]

    def migration(self) -> list[str]:
        """Return a migration that PostgreSQL's log does not describe."""
        rng, old = self._rng, f"tickets_{self._migrations}"
        if rng.random() < 0.3:
            level, before = f"level {len(self._levels)}", rng.choice(self._levels)
            self._levels.append(level)
            return [f"ALTER TYPE grade ADD VALUE '{level}' BEFORE '{before}'"]
        self._migrations += 1
        new, bounds = f"tickets_{self._migrations}", f"FOR VALUES FROM (0) TO ({SPLIT})"
        gone = rng.choice((f"DROP TABLE {old}", f"ALTER TABLE tickets DETACH PARTITION {old}"))
        if rng.random() < 0.5:
            create = f"CREATE TABLE {new} PARTITION OF tickets {bounds}"
            return ["BEGIN", gone, create, self._ticket("tickets", 1), "COMMIT"]
        filled = f"CREATE TABLE {new} (LIKE tickets INCLUDING ALL)", self._ticket(new, 2)
        attach = f"ALTER TABLE tickets ATTACH PARTITION {new} {bounds}"
        return [*filled, "BEGIN", gone, attach, "COMMIT"]

    def query(self, rng: Random, tables: Tables) -> Query:
        """Return aggregates of the tickets on each floor."""
        on = [{"id": "desk"}.get(name, name) for name in self._composite_key]
        how: Any = rng.choice(("inner", "left"))
        rows = tables("tickets").join(
            tables("desks"),
            lambda row, joined: row | {"floor": joined and joined["floor"]},
            on=on,
            how=how,
        )
        level, took = rng.choice((Min, Max)), rng.choice((Min, Max, Sum, Avg))
        floors = rows.group_by("floor").aggregate({"a": level("level"), "b": took("took")})
        return Query(
            floors,
            f"SELECT floor, {level.__name__}(level::grade)::text, {took.__name__}(took)::text"
            f" FROM tickets t {how} JOIN desks d ON (d.id, d.site) = (desk, t.site) GROUP BY 1",
        )
