"""An input's log and its table follow a dict, through compaction, crashes and lost files."""

from __future__ import annotations

from contextlib import closing
from random import Random

import pytest

from aegis_cluster.stream.stores.state import MemoryStore
from aegis_cluster.stream.views import changes, input_log
from aegis_cluster.stream.views.database import ViewDatabase
from aegis_cluster.stream.views.input_log import InputLog, LogPosition
from aegis_cluster.stream.views.inputs import TableInput
from aegis_cluster.stream.views.values import InputColumn
from tests.planted import assert_found, fails, replacing

TABLE = TableInput((InputColumn("n", "BIGINT"),))
KEYS = [*range(6), "1", 'a,":', -1, 2**70]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(input_log, "PAGE_BYTES", 20_000)
    monkeypatch.setattr(input_log, "CHUNK_BYTES", 4_000)
    monkeypatch.setattr(input_log, "GARBAGE_BYTES", 6_000)
    monkeypatch.setattr(input_log, "SMALL_PAGES_MAX", 3)


def opened(store):
    log = InputLog(store, b"")
    log.exists = True
    return log


def write(rng, log, rows, number):
    """Append a commit. Each value is written once, so a table's values say which rows it has."""
    found = []
    for value in range(10 * number, 10 * number + rng.randrange(1, 10)):
        part, key, chance = rng.choice("ab"), rng.choice(KEYS), rng.random()
        if chance < 0.02:
            found.append({"part": part})
            for gone in [row for row in rows if row[0] == part]:
                del rows[gone]
        else:
            rows[part, key] = None if chance < 0.3 else value
            row = None if chance < 0.3 else {"n": value}
            found.append(changes.change_of(part, {rng.choice("xy"): key}, row, ()))
    log.add(changes.as_table(found))
    log.flush()
    log.header.applied = log.header.end
    log.flush()


def play(seed, folder):
    """Two workers take turns at a task. Returns how often a file was continued."""
    rng, store, rows, continued = Random(seed), MemoryStore(), {}, 0
    for turn in range(12):
        log = opened(store)
        with closing(ViewDatabase(folder / f"{rng.choice('aab')}.duckdb")) as database:
            table = database.table("t", TABLE)
            if table.end and log.continues(table.saved):
                continued += 1
            else:
                table.clear()
            for number in range(4 * turn, 4 * turn + 4):
                write(rng, log, rows, number)
                table.rows()
                for chunk in log.read(table.end, log.end):
                    table.stage(chunk)
                table.apply(log.end)
                stored = table.tables.ask(f"SELECT c0 FROM {table.rows()} ORDER BY 1")
                wanted = sorted((value,) for value in rows.values() if value is not None)
                assert stored == wanted, f"commit {number}"
                if rng.random() < 0.5:
                    database.save({table: log.header.applied}, {})
                if pages := log.outdated(table.saved.sequence, table.size):
                    log.compact(pages, table.live(pages[0].start, pages[-1].end))
                else:
                    log.merge(table.saved.sequence)
                log.flush()
    assert log.header.rows == sum(page.rows for page in log.pages(0)) < log.end * 0.7
    return continued


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(12))
def test_a_table_equals_its_model(seed, tmp_path):
    assert play(seed, tmp_path)


def test_a_file_that_continues_across_a_compaction_is_found(tmp_path_factory):
    is_found = fails(lambda seed: play(seed, tmp_path_factory.mktemp("run")), match="commit")
    assert_found(replacing(InputLog, "continues", lambda *_: True), is_found, seeds=range(12))


def test_a_position_of_another_history_does_not_continue():
    logs = [opened(MemoryStore()) for _ in range(2)]
    for value, log in enumerate(logs):
        log.add(changes.as_table([changes.change_of("a", {"id": 1}, {"n": value}, ())]))
        log.flush()
    first_end, other = (log.header.end for log in logs)
    for _ in range(2):  # at the log's end, and within it
        logs[0].header.applied = logs[0].header.end
        assert logs[0].continues(first_end)
        assert not logs[0].continues(other)
        assert not logs[0].continues(LogPosition(99, first_end.digest))
        write(Random(0), logs[0], {}, 1)
