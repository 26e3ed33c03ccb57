"""Random messages, random queries, and a plain table of DuckDB that answers them."""

import json
import math
from collections import Counter
from datetime import UTC, datetime, timedelta

import duckdb
import pyarrow as pa

EPOCH = datetime.fromtimestamp(0, UTC)
FIELDS = {
    "n": (pa.int64(), [1, 0, -3, 7, 2**53 + 1]),
    "x": (pa.float64(), [0.5, -1.5, 2, 0.0, -0.0, math.nan, math.inf]),
    "s": (pa.string(), ["a", "", "ab", "é", "offset", "7"]),
    "b": (pa.bool_(), [True, False]),
    "a.b (c)": (pa.int64(), [1, 2]),
    "l": (pa.list_(pa.int64()), [[1], [], [None, 2]]),
    "o": (
        pa.struct({"time": pa.int64(), "y": pa.float64()}),
        [{"time": 1, "y": 0.5}, {"time": 2}, {"y": math.nan}, {}],
    ),
}
"""The type and the values of each. The first value shows the whole type."""
CHANGED = {
    "gone": (pa.int64(), 5, None),
    "wider": (pa.float64(), 1.5, 1),
    "inner": (pa.struct({"p": pa.int64(), "q": pa.string()}), {"q": "old"}, {"p": 1}),
}
"""The type, and the values in old and in new messages."""
_NEW = {name: new for name, (_, _, new) in CHANGED.items() if new is not None}
TYPICAL = {name: values[0] for name, (_, values) in FIELDS.items()} | _NEW
_COLUMNS = {
    "partition": pa.int32(),
    "offset": pa.int64(),
    "time": pa.timestamp("ms", "UTC"),
    "key": pa.string(),
    **{name: kind for name, (kind, *_) in (FIELDS | CHANGED).items()},
}
QUERIES = [
    'SELECT partition, "offset", time, key FROM t WHERE {}',
    "SELECT n, x, s, b, l, o FROM t WHERE {}",
    "SELECT count(*) FROM t WHERE {}",
    "SELECT wider FROM t WHERE {}",
    'SELECT "inner" FROM t WHERE {}',
    "FROM t",
    "FROM t WHERE {}",
    "SELECT whole FROM t whole WHERE {}",
    "SELECT key, headers FROM t WHERE {}",
    "SELECT key, count(n), min(time), max(S), sum(o.time) FROM t WHERE {} GROUP BY 1",
    'SELECT time, n FROM t WHERE {} ORDER BY time DESC, partition, "offset" LIMIT 3 OFFSET 1',
    "SELECT x FROM t WHERE {} ORDER BY x DESC LIMIT 2",
    "SELECT time FROM t WHERE {} UNION ALL SELECT time FROM t WHERE {}",
    'SELECT a.n, b.s FROM t a JOIN (FROM t WHERE {}) b USING ("offset")',
    "SELECT key FROM t WHERE time IN (SELECT time FROM t WHERE {})",
    "SELECT count(*) FROM t WHERE x IN (SELECT x FROM t WHERE {})",
    "WITH few AS (SELECT key, n FROM t WHERE {}) SELECT DISTINCT key FROM few WHERE n > 0",
]


def moment(time_ms):
    return EPOCH + timedelta(milliseconds=time_ms)


def some_payload(chance, old_fields):
    payload = {name: chance.choice([None, *values]) for name, (_, values) in FIELDS.items()}
    payload |= _NEW | {name: CHANGED[name][1] for name in old_fields}
    return {name: value for name, value in payload.items() if chance.random() < 0.8}


def some_comparison(chance, rows):
    """Most are at the very edge of a stored row."""
    column = chance.choice(["time", '"offset"'] * 4 + ["partition"] * 2 + list(_CONSTANTS))

    def constant():
        row = chance.choice(rows)
        if column == "time":
            return f"TIMESTAMPTZ '{moment(row['time'] + chance.choice([0, 0, 1, -1, 0.5]))}'"
        if column in _CONSTANTS:
            return chance.choice(_CONSTANTS[column])
        return row[column.strip('"')] + chance.choice([0, 0, 0, 1, -1, 0.5])

    tests = [f"{sign} {constant()}" for sign in ("<", "<=", ">", ">=", "=") * 2 + ("<>",)]
    tests += [f"{word} ({constant()}, {constant()})" for word in ("IN", "NOT IN")]
    tests += [f"BETWEEN {constant()} AND {constant()}", f"IS DISTINCT FROM {constant()}"]
    return f"{column} {chance.choice([*tests, 'IS NULL', 'IS NOT NULL'])}"


_CONSTANTS = {
    "key": ["'k1'", "''", "'time'"],
    "n": [0, 1, 2**53, 2**53 + 1],
    "x": [0, 0.5, 2, "'nan'::DOUBLE"],
    "s": ["'a'", "'é'", "'offset'"],
    "b": [True, False],
    '"a.b (c)"': [1, 2],
    "o.time": [1, 2],
    "o.y": [0, 0.5],
    "l[1]": [1],
}


def some_condition(chance, rows):
    form = chance.choice(["{}", "{}", "{} AND {}", "{} OR {}", "NOT ({})", "({} OR {}) AND {}"])
    return form.format(*(some_comparison(chance, rows) for _ in range(3)))


def _comparable(value):
    """A field that is missing equals one that is null, and 1.0 equals 1."""
    if isinstance(value, dict):
        return {name: _comparable(item) for name, item in value.items() if item is not None}
    if isinstance(value, datetime):
        return value.timestamp()
    return int(value) if isinstance(value, float) and value.is_integer() else value


def counted(table):
    return Counter(
        json.dumps(_comparable(row), sort_keys=True, default=str) for row in table.to_pylist()
    )


class PlainTable:
    """rows: a dict for each message, with its time in milliseconds."""

    def __init__(self, rows):
        self.rows = rows
        self._database = duckdb.connect(config={"threads": 1})
        schema = pa.schema(_COLUMNS | {"headers": pa.map_(pa.string(), pa.string())})
        self._database.from_arrow(pa.Table.from_pylist(rows, schema)).create("with_headers")
        self._database.execute("CREATE TABLE t AS SELECT * EXCLUDE headers FROM with_headers")
        self._database.execute("PRAGMA disable_optimizer")

    def sql(self, query):
        if "headers" in query:
            query = query.replace("FROM t ", "FROM with_headers ")
        return self._database.sql(query).to_arrow_table()

    def check(self, topic, query):
        """Compare a topic's answer, and return the number of its rows."""
        expected = self.sql(query)
        assert counted(topic.sql(query)) == counted(expected), query
        return len(expected)

    def check_random_queries(self, topic, chance):
        queries = [
            query.format(*(some_condition(chance, self.rows) for _ in range(2)))
            for query in QUERIES
        ]
        assert sum(bool(self.check(topic, query)) for query in queries) > len(queries) // 3
