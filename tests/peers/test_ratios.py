"""Ratios are measured in turns, checked, and kept row by row."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from aegis_cluster.bench import stream
from aegis_cluster.bench.figures import WrongCount
from peers import page, ratios, windows


def figure(name, own, commit):
    return ratios.beside_peer(name, own, 2.0)._asdict() | {"machine": {"commit": commit}}


def test_a_new_figure_replaces_only_its_own_row():
    kept = [figure("keys", 4.0, "aaa"), figure("one_write", 2.0, "aaa")]
    new = [figure("one_write", 1.7, "bbb"), figure("batches", 7.0, "bbb")]
    rows = page.ratios_table(ratios.merged(kept, new)).splitlines()[2:]
    assert [row.strip("| ").split(" | ")[1:] for row in rows] == [
        ["3.50", "≥ 3", "bbb"],
        ["2.00", "≥ 2.5", "aaa"],
        ["0.85", "≤ 0.9", "bbb"],
    ]


def test_a_cold_kafka_does_not_get_onto_the_page():
    said = CliRunner().invoke(ratios.main, ["--quick", "--page"])
    assert (said.exit_code, "warm Kafka" in said.output) == (2, True)


def test_results_of_windows_must_be_there_once_each():
    wanted = windows.expected([stream.record(number) for number in range(0, 50_000, 1_000)])
    assert sum(count for *_, count in wanted) == 40, "the first minute has 40 s of records"
    windows.check("It", wanted[::-1], wanted)
    for wrong in (wanted[1:], wanted + wanted[:1], [(*wanted[0][:2], 99), *wanted[1:]]):
        with pytest.raises(WrongCount):
            windows.check("It", wrong, wanted)
