"""Each entry of the allow-lists gives the real database's value, or fails, at each edge value."""

from __future__ import annotations

import re
from contextlib import contextmanager
from functools import partial
from itertools import cycle
from random import Random

import pytest

from aegis_cluster.stream.views.dialects.mysql.rules import MySQLRules
from aegis_cluster.stream.views.dialects.postgres import calls, moments
from aegis_cluster.stream.views.dialects.postgres.rules import RULES
from aegis_cluster.stream.views.dialects.source_query import session_at
from aegis_cluster.stream.views.dialects.sqlite.rules import SQLiteRules
from aegis_cluster.stream.views.syntax import Unsupported
from chaos.cdc.databases import run
from tests.needs import needs_postgres
from tests.stream.views.dialects import values
from tests.stream.views.dialects.judging import DATABASES, GENERATED, Expressions

pytestmark = pytest.mark.slow
NEW_YORK = "TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en-US'"
FIELDS = [*moments.DATE_FIELDS, "epoch"]
CONSTANTS = {
    r"(extract|date_part)\(text,date\)": [(f"'{field}'", None) for field in FIELDS],
    r"(extract|date_part)\(text,timestamp(tz)?\)": [
        (f"'{field}'", None) for field in (*FIELDS, *moments.TIME_FIELDS, "second")
    ],
    r"(extract|date_part)\(text,interval\)": [
        (f"'{field}'", None) for field in (*moments.SPAN_FIELDS, "epoch", "second")
    ],
    r"date_trunc.*": [(f"'{unit}'", None) for unit in moments.UNITS],
    r"timezone.*": [(f"'{zone}'", None) for zone in ("UTC", "Europe/Berlin", "America/New_York")],
    r"to_char.*": [(None, f"'{form}'") for form in (*moments.PATTERNS, 'YYYYMMDD "Q"Q HH24:MI')],
    r"(round|trunc)\(numeric,int4\)": [(None, "0"), (None, "1"), (None, "4")],
    r"[+-]\(timestamptz,interval\)": [
        (None, f"interval '{span}'") for span in ("1 day", "24:00", "1 mon 1 day 01:00")
    ],
    r"!?~\*?\(.*": [(None, f"'{form}'") for form in ("^a", "a.b$", "^[a-z]+$", "(b|E)", r"\.5?0*")],
    r"->\(.*": [],
    r"#>\(.*": [],
    r"->>.*": [(None, "'a'")],
    r"#>>.*": [(None, "'{b,a}'")],
    r"(to_|row_to_|array_to_)?jsonb?(_build.*|\(.*)": [],
    r"make_date.*": [("2000 + int2_0 % 30", "int2_1 + 0", None)],
    r"[lr]pad.*": [(None, "int2_0 % 8", None)],
    r"(numeric|varchar|bpchar)\(\w+,int4.*|(concat.*|format)\(.*|.*anynonarray.*|.*\(\)": [],
}
"""The arguments of the rules that need some of a special kind; None stands for a column."""
FURTHER = [
    "numeric_0::numeric(6, 1)", "text_0::varchar(2)", "text_0::char(2)", "text_0 || int8_0",
    "bool_0 || text_0", "text_0 || anyenum_0", "uuid_0 || text_0", "timestamp_0 || text_0",
    "concat(text_0, numeric_0, date_0, bpchar_0)", "concat_ws(text_0, int2_0, text_1, bool_0)",
    "format('%s and %s', text_0, money_0)", "jsonb_0 -> 'b' ->> 'a'", "jsonb_0 #> '{b}' ->> 'a'",
    "date_0 < now() - interval '9000 days'",
    "date_0 < transaction_timestamp() - interval '9000 days'",
    "date_0 < current_date - 9000", "money_0 / money_1 * numeric_0", "money_0 / money_1 / 7",
    *(
        f"{function}({kind}_0)"
        for function in ("to_json", "to_jsonb")
        for kind in sorted(values.POSTGRES.types.keys() - {"interval", "bytea"})
    ),
    *(
        f"{kind}_build_{call}"
        for kind in ("json", "jsonb")
        for call in ("object()", "array()", "object('a', text_0)", "array(row(text_0, NULL::int))")
    ),
    "row_to_json(row(text_0, row(int4_0)))", "to_json(jsonb_0)::text", "to_jsonb(text_0)::json",
]  # fmt: skip


@contextmanager
def judge(new_database, kind, options="", rows=80, seed=0):
    address = new_database(kind, options)
    dialect = values.DIALECTS[kind]
    if kind == "postgres":
        run(address, "CREATE TYPE mood AS ENUM ('low', 'medium', 'high')")
    if options == NEW_YORK:
        name = re.search(r"shop\d+", address)[0]
        run(address, f"ALTER DATABASE {name} SET timezone = 'America/New_York'")
    values.create_table(address, dialect, "e", 3)
    rng = Random(seed)
    run(
        address,
        f"INSERT INTO e VALUES {', '.join(values.row_of(dialect, n, 3, rng) for n in range(rows))}",
    )
    with session_at(address) as session:
        yield Expressions(address, session)


def uses_of(signature):
    """Yield expressions that have a rule."""
    if signature.startswith("text::"):
        yield signature.replace("text", "text_0", 1)
        return
    name, _, rest = signature.removesuffix(")").partition("(")
    special = (found for pattern, found in CONSTANTS.items() if re.fullmatch(pattern, signature))
    types = rest.split(",")
    for constants in next(special, [[None] * len(types)]):
        pairs = enumerate(zip(types, constants, strict=True))
        arguments = [constant or f"{kind}_{number}" for number, (kind, constant) in pairs]
        if name.isidentifier():
            text = f'pg_catalog."{name}"({", ".join(arguments)})'
        else:
            text = " ".join([*arguments[:-1], name, arguments[-1]])
        yield text
        if "numeric" in types:
            yield text.replace("numeric_0", "money_0").replace("numeric_1", "money_1")


def faults_of(expressions, texts):
    faults = []
    for text in texts:
        try:
            passed, wrong = expressions.compare(text)
        except Unsupported as error:
            passed, wrong = 1, [(text, f"refused: {error}")]
        faults += wrong or [(text, "no value has passed")] * (not passed)
    return faults


@needs_postgres(15)
@pytest.mark.parametrize("options", ["", NEW_YORK], ids=["plain", "in New York"])
def test_each_rule_of_postgres(new_database, monkeypatch, options):
    wanted = {name for name in RULES if not options or re.search("text|bpchar|timestamptz", name)}
    used = set()

    def noting(signature, rule, call):
        used.add(signature)
        return calls.applied(rule, call)

    for signature, rule in [*RULES.items()]:
        monkeypatch.setitem(RULES, signature, partial(noting, signature, rule))
    texts = [*(text for signature in sorted(wanted) for text in uses_of(signature)), *FURTHER]
    with judge(new_database, "postgres", options, rows=110) as expressions:
        faults = faults_of(expressions, texts)
    assert not faults, "\n".join(map(repr, faults))
    assert wanted - used <= {"array_to_json(anyarray)"}  # only an aggregate gives an array here


@pytest.mark.parametrize("kind", DATABASES)
def test_each_form(new_database, kind):
    dialect = values.DIALECTS[kind]
    numbers = cycle(range(3))

    def column(name):
        if name == "json":
            return "to_json(text_0)" if kind == "postgres" else "json_array(text_0)"
        return f"{name}_{next(numbers)}" if name in dialect.types else "(int_0 > 1)"

    texts = [values.filled(form, column) for some in dialect.forms.values() for form in some]
    with judge(new_database, kind, rows=250) as expressions:
        faults = faults_of(expressions, texts)
    assert not faults, "\n".join(map(repr, faults))


@pytest.mark.parametrize(
    ("rules", "dialect"),
    [(MySQLRules(None), values.MYSQL), (SQLiteRules(), values.SQLITE)],
)
def test_the_forms_have_each_function(rules, dialect):
    written = str([dialect.forms, dialect.aggregates]).lower()
    names = {*rules.functions, *rules.aggregates} - {"like"}
    assert {name for name in names if not re.search(rf"\b{name}\(", written)} == set()


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("kind", GENERATED)
def test_generated_expressions(new_database, kind, seed):
    dialect = values.DIALECTS[kind]
    rng = Random(seed)
    faults = []
    passed = 0
    options = NEW_YORK * (kind == "postgres" and seed % 2)
    with judge(new_database, kind, options, seed=seed) as expressions:
        for _ in range(120 if seed else 20):
            wanted = rng.choice([*dialect.forms])
            text = values.expression(
                dialect, wanted, 3, lambda name: f"{name}_{rng.randrange(3)}", rng
            )
            try:
                count, wrong = expressions.compare(text)
            except Unsupported:
                continue
            passed += bool(count)
            faults += wrong
    assert not faults, "\n".join(map(repr, faults))
    assert passed >= (60 if seed else 10)


@needs_postgres()
def test_the_judge_finds_a_wrong_rule(new_database, monkeypatch):
    with judge(new_database, "postgres") as expressions:
        assert not faults_of(expressions, ["int4_0 / int4_1"])
        monkeypatch.setitem(RULES, "/(int4,int4)", "CAST({0} / {1} AS INTEGER)")
        assert faults_of(expressions, ["int4_0 / int4_1"])
