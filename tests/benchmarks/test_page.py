"""The pages have the figures of the run that is kept, as whole numbers."""

from __future__ import annotations

import json
import re

import pytest

from tools.benchmarks import page
from tools.benchmarks.picture import plot
from tools.benchmarks.whole import whole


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
    rows = {"sum": {"machine": run["scenarios"]["machine"], "turns": turns}}
    cells = "| Kafka Streams on Kafka | 200 | **1.00** (0.75–3.00) | **3.00** (3.00–3.00) |"
    assert (
        "| Kafka Streams | 300 | 200 | **1.00** (0.75–3.00) |" in page.parts(run | rows)["features"]
    )
    assert f"{cells} ≥ 3; 3 |" in page.report({"fsync": rows})


def test_a_run_with_fewer_systems_keeps_the_figures_of_the_others(run):
    def result(**rates):
        turns = {side: [{"rate": rate}] for side, rate in rates.items()}
        return {"machine": run["scenarios"]["machine"], "turns": turns}

    rows = run | {"batches": result(ours=100, kafka=50, nats=10)}
    for rates in ({"ours": 700, "compiled": 800}, {"ours": 900}):
        rows = page.with_result(rows, "batches", result(**rates, kafka=300))
    parts = page.parts(rows)
    assert "| Keyed batches, records/s | Kafka | 900 | 300 | **3.00** |" in parts["native"]
    assert "| Keyed batches, records/s | NATS JetStream | 100 | 10 | **10.0** |" in parts["nats"]
    whole_run = result(ours=1, kafka=1, nats=1)
    assert page.with_result(rows, "batches", whole_run)["batches"] == whole_run


@pytest.mark.parametrize(
    ("value", "unit", "shown"),
    [
        (858_432.1, "records/s", (858_000, "records/s")),
        (0.8412, "p50 ms", (841, "p50 µs")),
        (12.24, "s", (12_200, "ms")),
        (0.37, "s to lead again", (370, "ms to lead again")),
        (0.87, "of its transactions/s alone", (87, "% of its transactions/s alone")),
        (41_234, "snapshot rows/s", (41_200, "snapshot rows/s")),
    ],
)
def test_figures_have_three_digits_and_no_fraction(value, unit, shown):
    assert whole(value, unit) == shown


@pytest.mark.slow
def test_the_picture_is_drawn(run, tmp_path):
    plot(run, tmp_path / "peers.png")
    assert (tmp_path / "peers.png").read_bytes().startswith(b"\x89PNG")
