"""Processes open a shared directory, close it, and are killed and paused, in drawn orders.

After each step, those that are alive have their lease, their place in a group and their open
transaction. A process that opens the directory alone finds none of those from before.
"""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import psutil
import pytest

from tests.planted import assert_found, fails, replacing
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


class State(NamedTuple):
    """server: "running", "paused", or "" for none. The numbers count the other processes."""

    server: str = ""
    running: int = 0
    paused: int = 0

    def steps(self, processes):
        """Return each possible step, as what happens to whom, and the state after it."""
        server, running, paused = self
        steps = {}
        if server != "paused" and bool(server) + running + paused < processes:
            steps["open", "new"] = State(server, running + 1, paused)
        if server == "running":
            steps["close", "server"] = State("", running, paused)
            steps["pause", "server"] = State("paused", running, paused)
        if server == "paused":
            steps["resume", "server"] = State("running", running, paused)
        if server:
            steps["kill", "server"] = State("", running, paused)
        if running:
            steps["kill", "running"] = State(server, running - 1, paused)
            steps["pause", "running"] = State(server, running - 1, paused + 1)
        if running and server == "running":
            steps["close", "running"] = State(server, running - 1, paused)
        if paused:
            steps["kill", "paused"] = State(server, running, paused - 1)
            steps["resume", "paused"] = State(server, running + 1, paused - 1)
        return {step: state.taken_over() for step, state in steps.items()}

    def taken_over(self):
        is_due = self.running and not self.server
        return State("running", self.running - 1, self.paused) if is_due else self


def is_takeover(state, step):
    """Whether a step ends a server that others outlive, or is taken while these have none."""
    if state.server == "running":
        return step in (("close", "server"), ("kill", "server")) and state != State("running")
    if state.server == "paused":
        return step == ("kill", "server") and state == State("paused", 1, 1)
    return True


def is_any(_state, _step):
    return True


def drawn_steps(seed, processes, is_wanted):
    """Return a walk that takes each wanted step in each state."""
    rng, state, walk, taken = Random(seed), State(), [], set()
    while True:
        ways = {state: []}
        for at in (reached := [state]):  # it grows, so that the nearest states come first
            steps = [*at.steps(processes).items()]
            rng.shuffle(steps)
            new = [row for row in steps if is_wanted(at, row[0]) and (at, row[0]) not in taken]
            if new:
                step, state = new[0]
                walk += [*ways[at], step]
                taken.add((at, step))
                break
            for step, after in steps:
                if after not in ways:
                    ways[after] = [*ways[at], step]
                    reached.append(after)
        else:
            return walk


class Process:
    def __init__(self, orders, stack):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            socket.send_fds(orders, [b"+"], [theirs.fileno()])
            self.line = stack.enter_context(ours.makefile("rw"))
        self.process = psutil.Process(int(self.line.readline()))
        self.is_paused, self.name = False, ""

    def ask(self, *call):
        print(json.dumps(call), file=self.line, flush=True)
        if not (answer := self.line.readline()):
            raise EOFError(f"{self.name} has failed at {call}")
        return json.loads(answer)


@contextmanager
def forking(path, *mistake):
    """Give a socket that orders processes. All of them end with the block."""
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-m", "tests.engine.shared_user", path, str(theirs.fileno())]
    options = {"cwd": Path(__file__).parents[2], "pass_fds": [theirs.fileno()]}
    with ours, subprocess.Popen([*command, *mistake], start_new_session=True, **options) as parent:
        theirs.close()
        try:
            yield ours
        finally:
            with suppress(ProcessLookupError):
                os.killpg(parent.pid, signal.SIGKILL)


class Directory:
    """The processes, and what each of them has to have."""

    def __init__(self, path, stack, seed, mistake):
        self.path, self.stack, self.rng = path, stack, Random(seed)
        self.orders = stack.enter_context(forking(path, *mistake))
        self.names = (f"user-{n}" for n in count())
        self.users, self.idle = [], []
        self.begun, self.committed = {}, []
        self.killed = set()
        """Those whose leases and transactions only time may end, as long as any user is left."""

    @property
    def running(self):
        return [user for user in self.users if not user.is_paused]

    def server(self):
        note = self.path / "shared" / "server"
        named = re.match(r"process (\d+) ", note.read_text() if note.exists() else "")
        return next(
            (user for user in self.users if named and user.process.pid == int(named[1])), None
        )

    def step(self, action, whom, state):
        print(action, whom, state)  # noqa: T201 - shown if the test fails
        server = self.server()
        others = [u for u in self.users if u is not server and u.is_paused == (whom == "paused")]
        if action == "open":
            self.open()
        else:
            getattr(self, action)(server if whom == "server" else self.rng.choice(others))
        if state.server == "running":
            wait_until(lambda: self.server() in self.running, "a process has taken over")
            self.check(self.rng.choice(self.running))
        elif state.server == "paused":
            assert self.server().is_paused, "a frozen server was replaced"

    def open(self):
        user = self.idle.pop() if self.idle else Process(self.orders, self.stack)
        user.name = next(self.names)
        user.ask("open")
        if not self.users:
            nothing = {"leases": {}, "members": {name: [] for name in self.killed}, "open": []}
            wait_until(lambda: user.ask("look", [*self.killed]) == nothing, "the dead are gone")
            assert user.ask("committed") == sorted(self.committed, key=[*self.begun].index)
            self.killed.clear()
        begun = user.ask("begin", user.name)
        assert all(begun["token"] > other["token"] for other in self.begun.values())
        assert len(begun["members"]) == 1
        self.begun[user.name] = begun
        self.users.append(user)

    def close(self, user):
        user.ask("close")
        self.committed.append(user.name)
        self.users.remove(user)
        self.idle.append(user)

    def kill(self, user):
        user.process.kill()
        wait_until(lambda: not user.process.is_running(), "it has ended")
        self.killed.add(user.name)
        self.users.remove(user)

    def pause(self, user):
        user.process.suspend()
        wait_until(lambda: user.process.status() == psutil.STATUS_STOPPED, "it has stopped")
        user.is_paused = True

    def resume(self, user):
        user.process.resume()
        user.is_paused = False

    def check(self, witness):
        alive = [user.name for user in self.users]
        seen = witness.ask("look", alive)
        members = {name: self.begun[name]["members"] for name in alive}
        assert seen["members"] == members, "living users have lost their groups"
        tokens = {name: self.begun[name]["token"] for name in (*alive, *self.killed)}
        assert {name: tokens[name] for name in alive}.items() <= seen["leases"].items(), (
            "living users have lost their leases"
        )
        assert seen["leases"].items() <= tokens.items(), "a lease that had ended is back"
        assert {*alive} <= {*seen["open"]}, "living users have lost their transactions"
        assert {*seen["open"]} <= {*alive, *self.killed}, "a transaction that had ended is back"

    def finish(self):
        """All commit, and a last process finds exactly their messages."""
        for user in self.users:
            self.resume(user)
        while self.users:
            self.close(self.users[0])
        self.open()


def play(path, seed, processes, steps, *mistake):
    with ExitStack() as stack:
        directory, state = Directory(path, stack, seed, mistake), State()
        for step in steps:
            state = state.steps(processes)[step]
            directory.step(*step, state)
        directory.finish()


@pytest.mark.processes
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("seed", "size", "is_wanted"),
    [(0, 3, is_takeover), (1, 3, is_any), (2, 4, is_takeover), (3, 5, is_takeover)],
)
def test_those_that_are_alive_keep_leases_groups_and_transactions(tmp_path, seed, size, is_wanted):
    play(tmp_path, seed, size, drawn_steps(seed, size, is_wanted))


@pytest.mark.mistakes
def test_a_planted_mistake_is_found(tmp_path_factory):
    opening = ("open", "new")
    steps = [opening, opening, ("pause", "running"), ("kill", "server"), opening]
    child = SimpleNamespace(arguments=())

    def run():
        play(tmp_path_factory.mktemp("run"), 0, 3, steps, *child.arguments)

    mistake = replacing(child, "arguments", ["overlooks_those_who_do_not_serve"])
    assert_found(mistake, fails(run, match="have lost"))
