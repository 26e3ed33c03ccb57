"""Compares translations with the answers of real databases, without a cluster."""

from __future__ import annotations

import math
import re
import struct
import time
from collections import Counter
from contextlib import closing
from decimal import Decimal

import duckdb
import pytest

from aegis_cluster.cdc.values import JsonText
from aegis_cluster.errors import SourceError
from aegis_cluster.query.trees import SETTINGS
from aegis_cluster.schemas import times
from aegis_cluster.stream import StreamProcessor
from aegis_cluster.stream.common import verbatim
from aegis_cluster.stream.views.dialects import macros
from aegis_cluster.stream.views.dialects.answers import text_for, values_of
from aegis_cluster.stream.views.dialects.session import CapturedInput
from aegis_cluster.stream.views.dialects.source_query import session_at
from aegis_cluster.stream.views.failures import ViewError
from aegis_cluster.stream.views.syntax import Unsupported
from aegis_cluster.stream.views.values import InputColumn, OutputColumn
from tests.needs import needs_mariadb, needs_mysql, needs_postgres
from tests.stream.views.feeding import FedView

POSTGRES = pytest.param("postgres", marks=needs_postgres())
MARIADB = pytest.param("mariadb", marks=needs_mariadb)
MYSQL = pytest.param("mysql", marks=needs_mysql())
DATABASES = ["sqlite", POSTGRES, MARIADB, MYSQL]
LATER_MYSQL = pytest.param("mysql", marks=[needs_mysql(), pytest.mark.release])
GENERATED = ["sqlite", POSTGRES, MARIADB, LATER_MYSQL]
FAILED = object()


def answer_of(address, query):
    with session_at(address) as session:
        session.begin(())
        answer = session.answer(query)
    return [values_of(answer.columns, row) for row in answer.rows], answer.columns


def spec_of(address, query):
    app = StreamProcessor(None, "app")
    app.sql(query, name="v", feed="shop", dialect="source", source=address)
    return app.builder.nodes[-1].spec


def plan_of(address, query):
    view = spec_of(address, query)
    with session_at(address) as session:
        catalog = session.catalog([source.table for source in view.sources])
    return view.origin.plan(view, {"shop": catalog})


def comparable(value, declared, *, digits=17):
    """Decimals count with their places, except for those of MySQL's plans. SQLite's 1.0 is 1."""
    if declared == "real" and value is not None and math.isfinite(value):
        return struct.pack("f", value)  # it may have two shortest texts
    if isinstance(value, float):
        return "nan" if math.isnan(value) else float(f"{value:.{digits}g}")
    if isinstance(value, Decimal) and declared != "MySQL":
        return f"{value:f}"
    if declared == "interval" and value is not None:
        return _span(value)
    return repr(value) if isinstance(value, list | dict) else value


def _declared(title, column):
    return "MySQL" if title == "MySQL" else column.declared


def _span(text):
    return times.span_of(re.sub(r"months?", "mons", text))


def feed_rows(address, table, condition="true"):
    rows, columns = answer_of(address, f"SELECT * FROM {table} WHERE {condition}")
    named = [dict(zip((column.name for column in columns), row, strict=True)) for row in rows]
    return {row["id"]: {name: _as_in_a_feed(value) for name, value in row.items()} for row in named}


def _as_in_a_feed(value):
    return JsonText(value) if verbatim.is_document(value) else value


class Expressions:
    """Computes expressions over the table `e` in both places, each row by itself."""

    def __init__(self, address, session):
        self._session = session
        (table,) = (each for each in session.catalog(["e"]).tables if each.name == "e")
        self._table = table
        self._rows = feed_rows(address, "e")
        self._duckdb = duckdb.connect(config={**SETTINGS, "threads": 1})
        self._duckdb.execute("SET TimeZone = 'UTC'")
        macros.define(self._duckdb)
        self._loaded = {}
        self._duckdb.execute("CREATE TABLE stored AS SELECT unnest(?) AS id", [[*self._rows]])

    def _load(self, name, kind):
        """Return the name of a stored column, as a worker would have it."""
        column = self._table.column(name)
        incoming = (
            InputColumn(name, kind) if kind else InputColumn.of(self._session.connector, column)
        )
        if incoming not in self._loaded:
            stored = self._loaded[incoming] = f"s{len(self._loaded)}"
            texts = [text_for(row[name], incoming.kind) for row in self._rows.values()]
            value = f"CAST({'rtrim' * incoming.is_padded}(x) AS {incoming.kind})"
            given = "SELECT unnest(?) AS id, unnest(?::VARCHAR[]) AS x"
            self._duckdb.execute(
                f"CREATE OR REPLACE TABLE stored AS SELECT stored.*, {value} AS {stored}"
                f" FROM stored JOIN ({given}) USING (id)",
                [[*self._rows], texts],
            )
        return self._loaded[incoming]

    def compare(self, expression):
        """Return how many values that are not null have passed the guards, and those that differ.
        Raises `Unsupported`."""
        query = f"SELECT id, {expression} AS x FROM e"
        translation = self._session.translate(query, [CapturedInput("e", self._table)])
        if macros.expanded_size(translation.query) > 8_000:
            raise Unsupported("the time that it would take")
        ours = self._ours(translation)
        passed = {number: value for number, value in ours.items() if value is not FAILED}
        try:
            with self._session.translating_errors():
                theirs, declared = self._answer(
                    f"{query} WHERE id IN ({', '.join(map(str, [-1, *passed]))})"
                )
        except SourceError as error:
            return 1, [(expression, f"only the source fails: {error}")]
        wrong = [
            (expression, self._used(number, expression), value, theirs[number])
            for number, value in passed.items()
            if comparable(value, declared) != comparable(theirs[number], declared)
        ]
        return sum(value is not None for value in passed.values()), wrong[:2]

    def _used(self, number, expression):
        return {name: value for name, value in self._rows[number].items() if name in expression}

    def _ours(self, translation):
        (kinds,) = translation.kinds.values()
        columns = ", ".join(f'{self._load(name, kind)} AS "{name}"' for name, kind in kinds.items())
        sql = re.fullmatch(
            r'SELECT .*? AS "id", (.*) AS "x" FROM e AS t0', translation.query, re.S
        )[1]
        rows = f"FROM (SELECT {columns} FROM stored) AS t0"
        outgoing = OutputColumn.of("x", self._duckdb.sql(f"SELECT {sql} {rows}").types[0])
        if outgoing.declared == "jsonb":
            outgoing = outgoing._replace(parse=verbatim.document)
        if 1 in translation.parsers:
            outgoing = OutputColumn("x", "", translation.parsers[1])
        tried = f"SELECT t0.id, TRY([{outgoing.selected(f'({sql})')}]) {rows}"
        numbers, values = self._duckdb.sql(tried).to_arrow_table().to_pydict().values()
        parse = outgoing.parse or (lambda value: value)
        return {
            number: FAILED if value is None else value[0] if value[0] is None else parse(value[0])
            for number, value in zip(numbers, values, strict=True)
        }

    def _answer(self, query):
        is_postgres = self._session.connector == "postgresql"
        answer = (self._session._answer if is_postgres else self._session.answer)(query)
        return dict(values_of(answer.columns, row) for row in answer.rows), _declared(
            self._session.title, answer.columns[1]
        )


class FollowedView:
    """A translation in a view's database, which follows the tables of its source."""

    def __init__(self, address, query):
        self._address = address
        self._query = query
        with session_at(address) as session:
            self._title = session.title
        self.plan = plan_of(address, query)
        self._fed = self.plan.view and FedView(self.plan.view, self.plan.inputs)
        self._tables = {}
        self._shown = Counter()

    def close(self):
        if self._fed:
            self._fed.close()

    def _unordered(self):
        with session_at(self._address) as session:
            tables = [source.table for source in self.plan.view.sources]
            return session.unordered_results(self._query, tables)

    def check(self, tables, *, in_any_order=False):
        """Compare it after a commit. Returns False if a guard has failed.

        tables: the present rows of each by their ids.
        in_any_order: the results with lists in an open order need only the same characters.
        """
        for side, source in enumerate(self.plan.view.sources):
            old = self._tables.get(source.table, {})
            new = tables[source.table]
            changed = [key for key in {*old, *new} if repr(old.get(key)) != repr(new.get(key))]
            self._fed.add(side, [(key, new.get(key)) for key in sorted(changed)])
        self._tables = tables
        self._fed.plan.set_time(time.time_ns() // 1_000_000)
        try:
            is_whole, results = self._fed.refresh()
        except ViewError:
            return False
        rows, columns = answer_of(self._address, self._query)

        unordered = self._unordered() if in_any_order else ()

        def plain(values):
            forms = (
                comparable(v, _declared(self._title, c), digits=11)
                for v, c in zip(values, columns, strict=True)
            )
            return tuple(
                "".join(sorted(str(form))) if at in unordered else form
                for at, form in enumerate(forms)
            )

        self._shown = Counter() if is_whole else self._shown
        for weight, row, _ in results:
            assert [*row] == [column.name for column in columns]
            self._shown[plain(row.values())] += weight
        wanted = Counter(map(plain, rows))
        assert +self._shown == wanted, (
            f"{self._query}: {self._shown - wanted}, not {wanted - self._shown}"
        )
        return True


def followed(address, query):
    return closing(FollowedView(address, query))
