"""What counts as growth, as memory and as a known fault, and what the command says of it."""

from __future__ import annotations

import logging
import resource
import sys
from contextlib import suppress

import pytest

from aegis_cluster.client.connection.metadata import Metadata
from aegis_cluster.testing.report import Verdict
from aegis_cluster.testing.simulator.scheduler import Scheduler
from chaos import __main__ as command
from chaos import soak
from chaos.age.findings import KNOWN, Finding
from chaos.age.growth import growing, keeps_rising
from chaos.age.memory import held
from chaos.age.run import AgeReport


@pytest.mark.parametrize(
    ("series", "rises"),
    [
        ([1000, 1001, 1002, 1003, 1004, 1005, 1006, 1007, 1008], True),
        ([0, 1, 1, 2, 3, 3, 4, 5, 6], True),
        ([10, 20, 19, 40, 50, 48, 70, 80, 90], True),
        ([5, 5, 5, 5, 5, 5, 5, 5, 5], False),
        ([1, 2, 3, 4, 5, 6, 7, 7, 7], False),
        ([1, 1, 1, 5, 5, 5, 9, 9, 9], False),
        ([1, 4, 7, 2, 5, 8, 3, 6, 9], False),
    ],
)
def test_only_a_steady_rise_is_growth(series, rises):
    assert keeps_rising(series) is rises


def test_too_few_censuses_are_not_judged_harmless():
    with pytest.raises(ValueError, match="no trend"):
        list(growing([]))


def test_memory_is_named_by_the_attribute_that_holds_it():
    metadata = Metadata()
    before = held([("root", metadata)])
    metadata.leaders |= {7: 1, 8: bytes(640)}
    assert held([("root", metadata)]) - before == {"Metadata.leaders": 4 + 10}


def test_memory_is_found_in_closures_and_not_behind_the_simulator():
    kept, scheduler = [], Scheduler()
    roots = [("root", lambda: (kept, scheduler))]
    before = held(roots)
    scheduler.after(1, print)
    assert held(roots) == before
    kept.append(1)
    assert held(roots) - before == {"root": 1}


def test_a_suspended_function_holds_its_variables_but_no_handled_exception():
    def parse(text):
        with suppress(StopIteration):
            next(iter(text))

    def suspended(text, kept):
        parse(text)
        yield kept

    def memory(*arguments):
        generator = suspended(*arguments)
        next(generator)
        return held([("root", generator)]).total()

    assert memory("1", [1, 2]) == memory("1", []) + 2
    assert memory("", []) == memory("1", [])


def test_the_interpreter_does_not_count_as_memory_of_a_module():
    assert not held([("root", vars(sys))])


def test_the_command_names_known_faults_and_fails_on_others(monkeypatch, capsys):
    def run_seed(seed, notify):
        notify(f"seed {seed}: day 30")
        known = Finding("disk", "node 1: bytes of segments of prices grow: [1]")
        report = AgeReport(seed, findings=[known])
        if seed == 2:
            report.fail(Verdict.RUNAWAY, ["memory: it grows"])
        return report

    def run(seeds):
        monkeypatch.setattr(sys, "argv", ["soak", "--old-age", "--seeds", seeds])
        try:
            return command.main(), capsys.readouterr().out
        finally:
            logging.disable(logging.NOTSET)

    monkeypatch.setitem(KNOWN, "a compacted topic grows with every write", "disk: .* of prices")
    monkeypatch.setattr(resource, "setrlimit", lambda *_: None)
    monkeypatch.setattr(soak.old_age, "run_seed", run_seed)
    code, said = run("2")
    assert code == 0
    assert "seed 1: day 30" in said
    assert "known, in 2 of 2 seeds: a compacted topic grows with every write" in said
    code, said = run("5")
    assert code == 126
    assert "replay: ./tools/soak --workload old_age --seed 2" in said
    assert "memory: it grows" in said
