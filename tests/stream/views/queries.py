"""Generates queries over three small tables, whose columns have few values and many nulls."""

from __future__ import annotations

from itertools import count

TABLES = {"a": ("id", "k", "x"), "b": ("id", "k", "y"), "c": ("id", "j", "x")}
JOINS = ("JOIN", "JOIN", "LEFT JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN")
AGGREGATES = (
    "count(*)", "count({})", "sum({})", "sum({} * 1.5)::INTEGER", "(avg({}) * 60)::INTEGER",
    "min({})", "max({})", "count(DISTINCT {})", "sum({0}) FILTER ({0} > 1)",
)  # fmt: skip


class Queries:
    """Each query has the integer columns p and q, and one right answer."""

    def __init__(self, rng):
        self.rng, self.numbers = rng, count()

    def query(self, depth=2):
        kinds = (self.plain, self.plain, self.grouped, self.grouped, self.windowed, self.combined)
        return self.rng.choice(kinds)(depth)

    def plain(self, depth):
        rows, columns = self.rows(depth)
        distinct = self.rng.choice(("", "", "DISTINCT "))
        second = self.scalar(columns, depth) if depth and self.maybe(0.3) else self.value(columns)
        limit = " ORDER BY p, 2 DESC LIMIT 3" if self.maybe(0.15) else ""
        return f"SELECT {distinct}{self.value(columns)} AS p, {second} AS q {rows}{limit}"

    def grouped(self, depth):
        rows, columns = self.rows(depth)
        key, total = self.value(columns), self.aggregate(columns)
        having = f" HAVING {self.aggregate(columns)} > 1" if self.maybe(0.3) else ""
        if self.maybe(0.25):
            return f"SELECT {self.aggregate(columns)} AS p, {total} AS q {rows}{having}"
        alias = "1" if any(column.endswith(".p") for column in columns) else "p"
        by = self.rng.choice(("1", alias, "ALL", key, f"{key}, {self.rng.choice(columns)}"))
        return f"SELECT {key} AS p, {total} AS q {rows} GROUP BY {by}{having}"

    def windowed(self, depth):
        rows, columns = self.rows(depth)
        key, value = self.value(columns), self.rng.choice(columns)
        over = f"OVER (PARTITION BY {key} ORDER BY {value})"
        return self.rng.choice((
            f"SELECT {value} AS p, rank() {over} + count(*) OVER (PARTITION BY {key}) AS q {rows}",
            f"SELECT {key} AS p, {value} AS q {rows} QUALIFY row_number() {over} <= 2",
            f"SELECT DISTINCT ON (p) {key} AS p, {value} AS q {rows} ORDER BY p, q DESC",
            f"SELECT {key} AS p, sum(count(*)) OVER (ORDER BY {key}) AS q {rows} GROUP BY 1",
        ))  # fmt: skip

    def combined(self, depth):
        if not depth:
            return self.plain(0)
        first, other = self.query(depth - 1), self.query(depth - 1)
        if self.maybe(0.3):
            name = f"w{next(self.numbers)}"
            return (
                f"WITH {name} AS ({first}) SELECT l.p, r.q FROM {name} l"
                f" {self.rng.choice(JOINS)} (FROM {name} UNION ALL ({other})) r ON l.q = r.p"
            )
        how = self.rng.choice(("UNION", "UNION ALL", "UNION ALL", "EXCEPT", "INTERSECT ALL"))
        return f"({first}) {how} ({other})"

    def rows(self, depth, outer=()):
        """Return FROM and WHERE, and their columns."""
        text, columns = self.joined(depth if not outer else 0, self.rng.choice((1, 1, 2, 2, 3)))
        conditions = [self.equality(columns, outer)] if outer else []
        while self.maybe(0.4):
            conditions.append(self.condition(columns, depth, outer))
        return f"FROM {text}" + " WHERE " * bool(conditions) + " AND ".join(conditions), columns

    def joined(self, depth, tables):
        if tables == 1:
            alias = f"t{next(self.numbers)}"
            if depth and self.maybe(0.25):
                return f"({self.query(depth - 1)}) {alias}", [f"{alias}.p", f"{alias}.q"]
            name = self.rng.choice([*TABLES])
            return f"shop.{name} {alias}", [f"{alias}.{column}" for column in TABLES[name]]
        on_the_left = self.rng.randrange(1, tables)
        left, left_columns = self.joined(depth, on_the_left)
        right, right_columns = self.joined(depth, tables - on_the_left)
        columns = [*left_columns, *right_columns]
        on = self.equality(left_columns, right_columns)
        if self.maybe(0.3):
            on += f" {self.rng.choice(('AND', 'AND', 'OR'))} {self.condition(columns, 0)}"
        right = f"({right})" if tables - on_the_left > 1 else right
        return f"{left} {self.rng.choice(JOINS)} {right} ON {on}", columns

    def equality(self, some, others):
        sign = self.rng.choice(("=", "=", "=", "=", "=", "<", "IS NOT DISTINCT FROM"))
        return f"{self.value(some)} {sign} {self.value(others)}"

    def condition(self, columns, depth, outer=()):
        value = self.value(columns)
        if not depth or self.maybe(0.4):
            options = (f"{value} IS NULL", f"{value} > 0", self.equality(columns, outer or columns))
            return self.rng.choice(options)
        negation = self.rng.choice(("", "NOT "))
        kind = self.rng.randrange(4)
        if kind == 0:
            return f"{negation}EXISTS (SELECT * {self.rows(depth - 1, columns)[0]})"
        if kind == 1:
            return f"{value} {negation}IN (SELECT q FROM ({self.query(depth - 1)}))"
        if kind == 2:
            rows, inner = self.rows(depth - 1, columns)
            return f"{value} {negation}IN (SELECT {self.value(inner)} {rows})"
        return f"{value} <= {self.scalar(columns, depth)}"

    def scalar(self, columns, depth):
        rows, inner = self.rows(depth - 1, columns if self.maybe(0.8) else ())
        return f"(SELECT {self.aggregate(inner)} {rows})"

    def aggregate(self, columns):
        return self.rng.choice(AGGREGATES).format(self.value(columns))

    def value(self, columns):
        form = self.rng.choice(("{}", "{}", "{}", "{}", "coalesce({}, 1)", "({} % 2)"))
        return form.format(self.rng.choice(columns))

    def maybe(self, chance):
        return self.rng.random() < chance


def some_changes(rng, count):
    """Yield a table's name, an id, and its new row or None."""
    for _ in range(count):
        name, number = rng.choice([*TABLES]), rng.randrange(6)
        values = [number, *(rng.choice((None, 0, 1, 1, 2, 3)) for _ in range(2))]
        is_deleted = rng.random() < 0.3
        yield name, number, None if is_deleted else dict(zip(TABLES[name], values, strict=True))
