"""The pages have the figures of the run that is kept, as whole numbers."""

from __future__ import annotations

import json
import re

import pytest

from tools.benchmarks import page
from tools.benchmarks.picture import plot
from tools.benchmarks.whole import median_of


@pytest.fixture(scope="module")
def run():
    return json.loads(page.RUN.read_text(encoding="utf-8"))


def test_the_pages_are_made_from_the_kept_rows(run):
    texts, parts = [path.read_text(encoding="utf-8") for path in page.PAGES], page.parts(run)
    assert [page.with_parts(text, parts) for text in texts] == texts, (
        "run `python -m tools.benchmarks.page`"
    )
    assert sorted(re.findall(r"<!-- end of (\w+) -->", "".join(texts))) == sorted(parts)
    for row in run.values():
        assert re.fullmatch(r"[0-9a-f]{7,}", row["machine"]["commit"]), "it needs a clean checkout"
        assert not row["machine"]["compiled"]


def test_a_cell_has_one_whole_number(run):
    number = r"([\d,]+|–)"
    for name in ("latency", "faults"):
        for row in page.parts(run)[name].splitlines()[2:]:
            assert re.fullmatch(rf"\| [^|]+ (\| {number} )+\|", row)


def test_a_ratio_is_taken_within_each_round(run):
    rates = {"ours": [100, 600, 300], "compiled": [300, 600, 1_200], "kafka": [100, 200, 400]}
    turns = {side: [{"rate": rate} for rate in its] for side, its in rates.items()}
    rows = {"sum": {"machine": run["calls"]["machine"], "turns": turns}}
    cells = "| Kafka Streams on Kafka | 200 | **1.00** (0.75–3.00) | **3.00** (3.00–3.00) |"
    assert (
        "| Kafka Streams | 300 | 200 | **1.00** (0.75–3.00) |" in page.parts(run | rows)["features"]
    )
    assert f"{cells} ≥ 3; 3 |" in page.report({"fsync": rows})


def test_the_page_has_the_figures_of_one_commit(run):
    assert len({row["machine"]["commit"] for row in run.values()}) == 1
    assert page.with_result(run, "batches", run["calls"]).keys() == {*run, "batches"}
    later = run["calls"] | {"machine": run["calls"]["machine"] | {"commit": "1234567"}}
    assert page.with_result(run, "batches", later) == {"batches": later}


@pytest.mark.parametrize(("value", "shown"), [(858_432.1, 858_000), (841.2, 841), (12.24, 12)])
def test_figures_have_three_digits_and_no_fraction(value, shown):
    rows = {"calls": {"turns": {"ours": [{"rate": value}]}}}
    assert median_of(rows, "ours", "calls", "rate") == shown


@pytest.mark.slow
def test_the_picture_is_drawn(run, tmp_path):
    plot(run, tmp_path / "peers.png")
    assert (tmp_path / "peers.png").read_bytes().startswith(b"\x89PNG")
