"""Today's program knows the definitions that `definitions` has stored."""

import sqlite3
from contextlib import closing

import pytest

from tests.integration.golden import unpack
from tests.released import every, outputs
from tests.released.dates import SOON, booted_at
from tests.released.definitions import add_user, application

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), every("definitions.tar.gz")]

AGAINST = {"the cluster": ["--bootstrap", "./engine"], "the file": ["--against", "deployed.json"]}


@pytest.fixture
def folder(file, tmp_path):
    unpack(file, tmp_path / "stored")
    with booted_at(SOON):
        yield tmp_path / "stored"


def changed_parts(folder, against: str) -> list[str]:
    with application(folder):
        _, plan = outputs.aegis(["plan", "defined:parts", *AGAINST[against], "--json"])
    assert [part["is_new"] for part in plan["parts"]] == [False] * 4
    return sorted(part["name"] for part in plan["parts"] if part["changes"])


def select(file, query: str) -> list:
    with closing(sqlite3.connect(file)) as database:
        return database.execute(query).fetchall()


@pytest.mark.parametrize("against", AGAINST)
def test_a_plan_finds_an_edit_and_nothing_else(folder, against):
    assert changed_parts(folder, against) == []
    source = folder / "defined.py"
    source.write_text(source.read_text().replace("CENTS = 100", "CENTS = 1000"))
    assert changed_parts(folder, against) == ["payments", "revenue"]


def test_the_unedited_application_continues(folder):
    add_user(folder, "bob@example.org")
    with application(folder) as defined:
        assert defined.run(5) == 2502
    assert select(folder / "report.db", "SELECT * FROM totals") == [("ann", 2500, 2)]
    assert select(folder / "payments.db", "SELECT * FROM payments") == [(2000,), (1,), (500,), (1,)]
    assert select(folder / "copy.db", "SELECT mail FROM users") == [("a***",), ("b***",)]
