"""Generates typed queries with one right answer, over the tables `a` and `b`."""

from __future__ import annotations

from itertools import count

from tests.stream.views.dialects import values

KEYS = {
    "postgres": ["int4", "text", "anyenum", "date", "bool", "money", "bpchar", "varchar"],
    "mariadb": ["int", "text", "general", "enum", "date", "decimal", "unsigned"],
    "sqlite": ["int", "text", "number", "moment"],
}
KEYS["mysql"] = KEYS["mariadb"]
"""The types to join, group and sort by."""
TAME = 5
"""Most rows have only the first values of each type, so that joins match and guards hold."""


class TypedQueries:
    def __init__(self, kind, rng):
        self.kind = kind
        self.dialect = values.DIALECTS[kind]
        self.rng = rng
        self.numbers = count()

    def query(self):
        forms = (
            self.plain,
            self.grouped,
            self.grouped,
            self.top,
            self.windowed,
            self.combined,
            self.nested,
        )
        return self.rng.choice(forms)()

    def plain(self):
        rows, tables = self.rows()
        kinds = self.rng.sample([*self.dialect.forms], 2)
        results = ", ".join(f"{self.value(kind, tables)} AS v{at}" for at, kind in enumerate(kinds))
        if self.maybe(0.3):
            return f"SELECT DISTINCT {self.key(tables)} AS k, {self.key(tables)} AS l {rows}"
        if self.maybe(0.4):
            inner, inner_columns = self.rows(tables)
            results += f", (SELECT {self.aggregate(inner_columns)} {inner}) AS s"
        return f"SELECT {tables[0]}.id, {results} {rows}"

    def grouped(self, kind=None):
        rows, tables = self.rows()
        totals = f"{self.aggregate(tables, kind)} AS total, {self.aggregate(tables)} AS other"
        having = " HAVING count(*) > 1" * self.maybe(0.2)
        if kind is None and self.maybe(0.15):
            return f"SELECT {totals} {rows}{having}"
        if kind is None and self.maybe(0.2):
            first = tables[0]
            key = self.key([first], depth=0)
            return f"SELECT {first}.id, {key} AS k, {totals} {rows} GROUP BY {first}.id"
        return f"SELECT {self.key(tables)} AS k, {totals} {rows} GROUP BY 1{having}"

    def top(self):
        rows, tables = self.rows()
        key = self.key(tables)
        order = ", ".join(
            [self.key(tables) + self.direction(), *(f"{table}.id" for table in tables)]
        )
        rest = f"{key} AS k, {tables[0]}.id {rows}"
        if self.kind == "postgres" and self.maybe(0.4):
            return f"SELECT DISTINCT ON ({key}) {rest} ORDER BY {key}, {order}"
        return f"SELECT {rest} ORDER BY {order} LIMIT 3 OFFSET {self.rng.randrange(2)}"

    def windowed(self):
        rows, tables = self.rows()
        ids = ", ".join(f"{table}.id" for table in tables)
        partition = f"PARTITION BY {self.key(tables)}"
        order = f"ORDER BY {self.key(tables)}{self.direction()}"
        exact = "money" if self.kind == "postgres" else "int"
        calls = [
            f"rank() OVER ({partition} {order})",
            f"dense_rank() OVER ({order})",
            f"row_number() OVER ({partition} {order}, {ids})",
            f"sum({self.value(exact, tables, 0)}) OVER ({partition} {order})",
            f"count(*) OVER ({partition})",
        ]
        if self.kind == "postgres":
            number = self.value("numeric", tables)
            calls += [
                f"lag({number}, 1, 0) OVER ({order}, {ids})",
                f"lead({number}) OVER ({order}, {ids})",
                f"last_value({number}) OVER ({order}, {ids})",
                f"avg({number}) OVER ({order}, {ids} ROWS 2 PRECEDING)",
                f"ntile(3) OVER ({order}, {ids})",
                f"percent_rank() OVER ({order}) + cume_dist() OVER ({order})",
            ]
        return f"SELECT {tables[0]}.id, {self.rng.choice(calls)} AS w {rows}"

    def combined(self):
        kind = self.rng.choice(KEYS[self.kind])
        sides = []
        for _ in range(2):
            rows, tables = self.rows()
            sides.append(f"SELECT {self.value(kind, tables)} AS k, {tables[0]}.id % 2 AS n {rows}")
        operations = [
            "UNION",
            "UNION ALL",
            *["EXCEPT", "INTERSECT ALL"] * (self.kind == "postgres"),
        ]
        return f" {self.rng.choice(operations)} ".join(sides)

    def nested(self):
        kind = self.rng.choice(
            [name for name in self.dialect.aggregates if name in ("numeric", "decimal", "int")]
        )
        outer = self.rng.choice(
            ("sum(total)", "max(total) + 1", "count(DISTINCT total)", "avg(total)")
        )
        select = f"SELECT count(k) AS n, {outer} AS x FROM g WHERE total <> 1"
        return f"WITH g AS ({self.grouped(kind)}) {select}"

    def rows(self, outer=()):
        """Return FROM and WHERE, and the names of their tables."""
        tables = [
            f"t{next(self.numbers)}" for _ in range(1 if outer else self.rng.choice((1, 2, 2)))
        ]
        text = f"FROM {self.rng.choice('ab')} {tables[0]}"
        if tables[1:]:
            kinds = ["JOIN", "LEFT JOIN", "RIGHT JOIN", *["FULL JOIN"] * (self.kind == "postgres")]
            text += f" {self.rng.choice(kinds)} b {tables[1]}"
            text += f" ON {self.equality(tables[:1], tables[1:])}"
        conditions = [self.equality(tables, outer)] if outer else []
        if self.maybe(0.3):
            conditions.append(self.value("bool", tables))
        if not outer and self.maybe(0.25):
            conditions.append(self.membership(tables))
        return text + " WHERE " * bool(conditions) + " AND ".join(conditions), tables

    def membership(self, tables):
        negation = self.rng.choice(("", "NOT "))
        if self.maybe(0.5):
            return f"{negation}EXISTS (SELECT * {self.rows(tables)[0]})"
        kind = self.rng.choice(KEYS[self.kind])
        inner = f"SELECT {kind}_0 FROM b WHERE id < 4 AND {kind}_0 IS NOT NULL"
        return f"{self.value(kind, tables, 0)} {negation}IN ({inner})"

    def equality(self, some, others):
        kind = self.rng.choice(KEYS[self.kind])
        return f"{self.value(kind, some, 0)} = {self.value(kind, others, 0)}"

    def key(self, tables, depth=1):
        return self.value(self.rng.choice(KEYS[self.kind]), tables, depth)

    def aggregate(self, tables, kind=None):
        if kind is None and self.kind != "sqlite" and self.maybe(0.2):
            return self.listing(tables)
        form = self.rng.choice(
            self.dialect.aggregates[kind or self.rng.choice([*self.dialect.aggregates])]
        )
        return values.filled(form, lambda inner: self.value(inner, tables, self.rng.randrange(2)))

    def listing(self, tables):
        """Return an aggregate whose rows have one order."""
        value = self.key(tables)
        ids = ", ".join(f"{table}.id" for table in tables)
        order = f"ORDER BY {self.key(tables)}{self.direction()}, {ids}"
        if self.kind != "postgres":
            forms = [f"{value} {order} SEPARATOR '; '", f"DISTINCT {value} ORDER BY {value}"]
            return f"group_concat({self.rng.choice(forms)})"
        value = self.rng.choice([value, self.value("json", tables), self.value("jsonb", tables)])
        call = self.rng.choice(["agg(", f"object_agg(coalesce({tables[0]}.id % 3, 0), "])
        return f"{self.rng.choice(['json', 'jsonb'])}_{call}{value} {order})"

    def value(self, kind, tables, depth=1):
        return values.expression(
            self.dialect, kind, depth, lambda name: f"{self.rng.choice(tables)}.{name}_0", self.rng
        )

    def direction(self):
        return self.rng.choice(("", " DESC"))

    def maybe(self, chance):
        return self.rng.random() < chance


def transaction(dialect, rng, size, edges=0.0):
    """Return statements that replace and delete some rows.

    edges: the share of rows with any values.
    """
    statements = []
    for _ in range(size):
        table = rng.choice("ab")
        number = rng.randrange(10)
        statements.append(f"DELETE FROM {table} WHERE id = {number}")
        if rng.random() < 0.8:
            row = values.row_of(
                dialect, number, 1, rng, first=None if rng.random() < edges else TAME
            )
            statements.append(f"INSERT INTO {table} VALUES {row}")
    return ["BEGIN", *statements, "COMMIT"]
