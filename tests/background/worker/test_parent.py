"""The parent of `aegis worker`, with a clock and processes that follow a script."""

from __future__ import annotations

import asyncio
import http.client
import json
import random
import signal
import socket
from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial
from itertools import pairwise
from unittest.mock import AsyncMock, MagicMock, Mock

import click
import pytest

from aegis_cluster.cli.app import CommandFailed, run
from aegis_cluster.cli.programs.worker import WorkerProgram
from aegis_cluster.cli.runner import command, parent
from aegis_cluster.cli.runner.probe import probe_address, serving_probes
from aegis_cluster.cli.runner.scoreboard import Settings
from aegis_cluster.host import system
from tests.background.worker.test_watchdog import ENDLESS, JOB, status
from tests.places import run_simulated
from tests.waiting import WAIT_MAX_S

FOR_EVER = 10**6


class Process:
    """A process and its scoreboard. Times are seconds since its start. It needs 2 to stop."""

    def __init__(self, machine, settings, ready=0, lives=FOR_EVER, code=3, frozen=()):
        """code: None for one that says that it leaves. frozen: the jobs in which it is."""
        self.machine, self.settings, self._code, self.begun = machine, settings, code, machine.now()
        self.ready, self.leaves = self.begun + ready, self.begun + lives
        self.ends = self.leaves if code is not None else FOR_EVER
        self.board, self.pid, self.problem = self, len(machine.started), ""
        self.jobs, self.read_status = lambda: list(frozen), lambda: self.status
        self.error, self.orders = None, []
        machine.started.append(self)

    @property
    def status(self):
        now = self.machine.now()
        is_ready = self.ready <= min(now, self.leaves)
        fields = {"is_ready": True, "is_loaded": True} if is_ready else {"queues": {}}
        return status(
            is_leaving=self._code is None and now >= self.leaves, problem=self.problem, **fields
        )

    @property
    def beats(self):
        return 0 if self.jobs() else self.machine.now()

    @property
    def code(self):
        return (self._code or 0) if self.machine.now() >= self.ends else None

    def write_commands(self, orders):
        self.orders.append((self.machine.now(), orders))
        if orders.is_dismissed:
            self._code, self.leaves = None, self.machine.now()
            self.terminate()

    @property
    def may_start_at(self):
        return next((round(at) for at, orders in self.orders if orders.may_start), None)

    async def wait(self, seconds):
        await asyncio.sleep(seconds)

    def terminate(self):
        self.ends = min(self.ends, self.machine.now() + 2)

    def kill(self):
        self.ends = self.machine.now()


class Machine:
    """events: by time, what is called then."""

    def __init__(self, scripts, events, count=1, restarts=True, sources=None):
        def start(given):
            return Process(self, given, *next(scripts, ()))

        self.started, self.events, self.settler, scripts = [], events, AsyncMock(), iter(scripts)
        program = WorkerProgram("app:jobs")
        program.restarts = restarts
        self.parent = parent.Parent(
            program, start, Settings(), self.settler, count, sources=sources
        )

    def run(self):
        async def main():
            loop = asyncio.get_running_loop()
            self.now = lambda begun=loop.time(): loop.time() - begun  # noqa: B008
            for at, event in self.events.items():
                loop.call_later(at, event)
            await self.parent.run()
            assert None not in [process.code for process in self.started]

        run_simulated(main())
        return self.started


def sigterm():
    signal.getsignal(signal.SIGTERM)(signal.SIGTERM, None)


@pytest.mark.parametrize("seed", range(4))
def test_each_process_is_replaced_when_a_plain_loop_says(seed, monkeypatch, caplog):
    monkeypatch.setattr(parent, "RESTARTS", replace(parent.RESTARTS, jitter=0))
    rng, before = random.Random(seed), signal.getsignal(signal.SIGTERM)
    choices = ((0.2, 0.2, FOR_EVER), (1, 1, 1, 1, 9, 11), (0, 3, -9))
    scripts = [(0.2, 1, 1), *(tuple(map(rng.choice, choices)) for _ in range(10))]
    gaps, said, pause = [], [], 0.05
    for pid, (ready, lives, code) in enumerate(scripts):
        pause = 0.1 if lives - ready >= 10 else min(2 * pause, 10.0)
        gaps.append(lives + pause)
        how = "was killed by signal 9" if code < 0 else f"ended with code {code}"
        said.append(f"Process {pid} {how}; another one starts in {pause} s.")
    started = Machine(scripts, {sum(gaps) + 5: sigterm}).run()
    assert [b.begun - a.begun for a, b in pairwise(started)] == pytest.approx(gaps, abs=0.25)
    assert [process.settings.is_first for process in started] == [True] + [False] * 11
    assert (caplog.messages, signal.getsignal(signal.SIGTERM)) == (said, before)


def test_successors_overlap_with_a_few_that_leave():
    started = Machine([(0, 1, None)] * 9, {9: sigterm}).run()
    assert [round(process.begun) for process in started] == [0, 1, 2, 3]


@pytest.mark.parametrize("stop_s", [3, 30])
def test_a_frozen_job_is_kept_locked_and_fails_after_the_kill_also_during_a_stop(
    stop_s, monkeypatch
):
    terminate = Process.terminate
    monkeypatch.setattr(Process, "terminate", lambda self: self.jobs() or terminate(self))
    machine, calls = Machine([(0, FOR_EVER, -9, [JOB])], {stop_s: sigterm}), []
    for name in ("extend", "fail"):
        getattr(machine.settler, name).side_effect = lambda jobs, *_, name=name: calls.extend(
            (name, machine.started[0].code) for _ in jobs
        )
    assert round(machine.run()[0].ends) == 25
    assert (set(calls[:-1]), len(calls) > 10, calls[-1]) == ({("extend", None)}, True, ("fail", -9))


def test_the_first_starts_alone_and_a_second_signal_ends_all(capsys):
    def look():
        problems.append(machine.parent.problems())
        machine.started[-1].problem = "It is ill." * (len(problems) == 2)

    problems, events = [], {2: look, 6: look, 7: look, 8: sigterm, 8.5: look, 9: sigterm}
    machine = Machine([(4,)], events, count=3)
    assert [(round(p.begun), round(p.ends)) for p in machine.run()] == [(0, 9), (4, 9), (4, 9)]
    assert "in 3 processes" in capsys.readouterr().err
    assert problems == [
        ["Only 1 of 3 processes run."],
        [],
        ["Process 2: It is ill."],
        ["The worker is stopping."],
    ]


@pytest.mark.parametrize("code", [0, 1, 2, 3])
def test_a_first_process_that_ends_fails_the_command(code):
    machine = Machine([(FOR_EVER, 3, code)], {50: sigterm}, count=3)
    with pytest.raises((click.exceptions.Exit, CommandFailed)) as raised:
        machine.run()
    if code in (1, 2):
        assert (raised.type, raised.value.exit_code) == (click.exceptions.Exit, code)
    else:
        assert f"ended with code {code} before it was ready" in str(raised.value)
    assert len(machine.started) == 1


def sighup():
    signal.getsignal(signal.SIGHUP)(signal.SIGHUP, None)


def test_sighup_ends_each_process_after_its_successor_has_loaded_the_new_code():
    started = Machine([(), (), (3,), (3,)], {10: sighup, 30: sigterm}, count=2).run()
    times = [(round(p.begun), p.may_start_at, round(p.ends)) for p in started]
    assert times == [(0, 0, 15), (0, 0, 15), (10, 15, 32), (10, 15, 32)]


def test_code_that_cannot_be_loaded_leaves_the_old_process_at_work(caplog):
    def look():
        assert machine.parent.problems() == []
        looks.append(len(machine.started))

    looks = []
    machine = Machine(
        [(), (FOR_EVER, 2, 1)], {10: sighup, 11: look, 19: look, 20: sighup, 30: sigterm}
    )
    assert [round(p.ends) for p in machine.run()] == [22, 12, 32]
    assert looks == [2, 2]
    assert "process 0 continues with the old code" in caplog.text


def test_a_successor_learns_how_many_jobs_its_predecessors_run():
    machine = Machine([(0, 1, None, [ENDLESS, ENDLESS._replace(partition=7)])], {20: sigterm})
    machine.events[5.05] = lambda: machine.started[0].kill()  # between two polls
    _, successor = machine.run()
    assert {(at < 5.05, *orders.taken.values()) for at, orders in successor.orders} == {
        (True, 2),
        (False,),
    }


def test_sighup_from_a_closed_terminal_stops(monkeypatch):
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    monkeypatch.setattr(system, "has_terminal", has_terminal := Mock(return_value=True))
    events = {5: sighup, 9: lambda: has_terminal.configure_mock(return_value=False), 10: sighup}
    try:
        assert [round(p.ends) for p in Machine([], events | {10.5: sighup}).run()] == [7, 12]
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.parametrize(
    ("code", "reported"),
    [(1, "A worker failed, and said why above"), (-9, "A worker was killed by signal 9"), (0, "")],
)
def test_processes_that_do_not_restart_run_until_one_fails(code, reported):
    machine = Machine([(0, 9, 0), (0, 3, code)], {}, count=2, restarts=False)
    with pytest.raises(CommandFailed, match=reported) if reported else nullcontext():
        machine.run()
    assert [round(p.ends) for p in machine.started] == [5 if reported else 9, 3]


@pytest.mark.parametrize("first", [(FOR_EVER, 1, 1), (0, 1, 1), (0, 1, 0)])
def test_with_reload_a_program_that_has_ended_waits_for_a_change(first):
    async def watch(changed):
        await asyncio.sleep(10)
        changed("app.py")

    machine = Machine([first], {20: sigterm}, restarts=False, sources=Mock(watch=watch))
    assert [round(p.begun) for p in machine.run()] == [0, 10]


@pytest.fixture
def parent_class(monkeypatch):
    monkeypatch.setattr(
        parent, "Parent", parent_class := Mock(return_value=Mock(run=AsyncMock(return_value=0)))
    )
    return parent_class


def test_the_options_of_the_command_reach_its_children(parent_class, monkeypatch):
    monkeypatch.setattr(command, "serving_probes", probes := MagicMock())
    monkeypatch.setattr("aegis_cluster.cli.runner.host.run_child", run_child := Mock())
    options = "--health=80 --processes=2 --max-jobs=9 --max-memory=1GiB --log-level=debug"
    words = ["worker", "app:jobs", "--bootstrap=127.0.0.1:1", "--timeout=3s"]
    assert run([*words, *options.split()]) == 0
    for wrong in ("--max-jobs=0", "--max-memory=500", "--max-memory=much", "--log-level=loud"):
        assert run([*words, wrong]) == 2
    program, start, settings, _, count = parent_class.call_args.args
    assert (program.name, settings, count) == ("app:jobs", Settings(True, "DEBUG", 9, 2**30), 2)
    assert probes.call_args.args[0] == ("127.0.0.1", 80)
    words, variables, _ = start.args
    monkeypatch.setenv("AEGIS_BOOTSTRAP", variables["AEGIS_BOOTSTRAP"])
    assert (run(words[words.index("worker") :]), parent_class.call_count) == (0, 1)
    ((program, connect),) = [call.args for call in run_child.call_args_list]
    assert (program.name, connect.args) == ("app:jobs", ("127.0.0.1:1", 3))


def test_the_address_of_probes():
    parse = partial(probe_address, None, None)
    assert [parse("1"), parse("[::1]:65535")] == [("127.0.0.1", 1), ("::1", 65_535)]
    for wrong in ("0", "65536", "web", "127.0.0.1:", "000080"):
        with pytest.raises(click.BadParameter):
            parse(wrong)


@pytest.mark.slow
def test_a_probe_gets_the_reasons(capsys):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = taken.getsockname()
        with (
            pytest.raises(CommandFailed, match=f"127.0.0.1:{address[1]}:"),
            serving_probes(address, list),
        ):
            pass
    for code, reasons in ((200, []), (503, ["It is ill."])):
        connection = http.client.HTTPConnection(*address, timeout=WAIT_MAX_S)
        with serving_probes(address, reasons.copy), closing(connection):
            connection.request("GET", "/")
            answer = connection.getresponse()
            assert (answer.status, answer.headers["Content-Type"]) == (code, "application/json")
            assert answer.length == len(body := answer.read())
        assert json.loads(body) == {"healthy": code == 200, "reasons": reasons}
    assert not capsys.readouterr().err
