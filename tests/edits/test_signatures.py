"""Random edits of a task's signature, with old and new callers, old and new workers and a backlog.

A call runs once, in the function that it names, with the values that its caller gave. If no running
worker can do that, it waits without an attempt, and the plan has counted it.
"""

import asyncio
import random
import re
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from aegis_cluster import Background, StreamingEngine, TaskQueue
from aegis_cluster.background.task_queue.signature import TaskSignature
from aegis_cluster.testing import simulated
from tests.edits.programs import Deployments, until
from tests.edits.rollouts import Rollout, seeds

pytestmark = pytest.mark.simulation

VALUES = {
    int: (7, 0),
    bool: (True, False),
    date: (date(2031, 5, 6), date(2000, 1, 1)),
    Decimal: (Decimal("1.10"), Decimal(0)),
    timedelta: (timedelta(hours=2), timedelta(0)),
    Path: (Path("a/b"), Path()),
    list[date]: ([date(2031, 5, 6)], None),
}
"""For each type, a value that callers give and a default."""
RETYPED = {int: list[date], list[date]: int}


class Parameter(NamedTuple):
    kind: Any
    is_required: bool


class Version(NamedTuple):
    name: str
    parameters: dict[str, Parameter]

    def edited(self, chance):
        parameters = dict(self.parameters)
        key = chance.choice([*parameters])
        match chance.choice(["add", "remove", "rename", "default", "order", "type", "function"]):
            case "add":
                parameters["added"] = draw_parameter(chance)
            case "remove":
                del parameters[key]
            case "rename":
                parameters["renamed"] = parameters.pop(key)
            case "default":
                parameters[key] = Parameter(parameters[key].kind, not parameters[key].is_required)
            case "order":
                parameters = dict(reversed(parameters.items()))
            case "type":
                kind, is_required = parameters[key]
                parameters[key] = Parameter(RETYPED.get(kind, kind), is_required)
            case "function":
                return self._replace(name="successor")
        return self._replace(parameters=parameters)

    def declare(self, runs, engine=None):
        """Return the queue and its function, which appends its name and arguments to `runs`."""
        ordered = sorted(self.parameters.items(), key=lambda item: not item[1].is_required)
        listed = ", ".join(
            f"{key}: types['{key}']" + ("" if is_required else f" = defaults['{key}']")
            for key, (_, is_required) in ordered
        )
        names = {
            "types": {key: kind for key, (kind, _) in ordered},
            "defaults": self.defaults,
            "record": lambda given: runs.append((self, given)),
        }
        source = f"async def {self.name}(number: int, {listed}): record(dict(locals()))"
        exec(source, names)
        tasks = TaskQueue("jobs", engine=engine, max_deliveries=1)
        return tasks, tasks.task(names[self.name])

    @property
    def defaults(self):
        optional = {key: kind for key, (kind, needed) in self.parameters.items() if not needed}
        return {key: VALUES[kind][1] for key, kind in optional.items()}

    def can_run(self, call):
        theirs = call.version.parameters
        return (
            self.name == call.version.name
            and call.given.keys() <= self.parameters.keys() <= {*call.given, *self.defaults}
            and all(self.parameters[key].kind == theirs[key].kind for key in call.given)
        )


class Call(NamedTuple):
    version: Version
    given: dict[str, Any]
    task: Any


def draw_parameter(chance):
    return Parameter(chance.choice([*VALUES]), chance.random() < 0.5)


async def deploy_edit(world, engine, chance):
    rollout = Rollout.draw(chance)
    old = Version("work", {key: draw_parameter(chance) for key in "abc"})
    new = old.edited(chance).edited(chance)
    runs, calls, deployments = [], [], Deployments(world)

    async def call(*versions):
        for version in versions:
            given = {
                key: VALUES[kind][0]
                for key, (kind, is_required) in version.parameters.items()
                if is_required or chance.random() < 0.5
            }
            options = {"delay": 2} if chance.random() < 0.2 else {}
            function = version.declare(runs, engine)[1].using(**options)
            calls.append(Call(version, given, await function.enqueue(len(calls), **given)))

    def waiting():
        done = {given["number"] for _, given in runs}
        return [call for number, call in enumerate(calls) if number not in done]

    async def start(version):
        return await deployments.start(lambda e: Background(e, version.declare(runs)[0]))

    async def settle(*workers):
        await until(lambda: not any(w.can_run(call) for w in workers for call in waiting()), 300)
        await asyncio.sleep(5)
        for call in waiting():
            status = await call.task.status()
            assert (status.is_final, status.attempts) == (False, 0)
            assert status.waiting_reason

    await call(old)
    first = await start(old)
    await call(old, new, new)  # the callers may be deployed first
    await settle(old)
    is_rolling = rollout.old_version == "rolling"
    if not is_rolling:
        await first.end(rollout.old_version)
        await asyncio.sleep(15)
        await call(old, old, new)
    (planner,) = new.declare(runs)[0]._planners()
    warnings = " ".join((await planner.plan(engine)).warnings)
    counted = re.search(r"could not run (\d+) of", warnings)
    assert int(counted[1] if counted else 0) == sum(not new.can_run(call) for call in waiting())
    if not all(new.can_run(call) for call in calls if call.version is old):
        assert planner.compare(old.declare(runs)[0]._planners()[0].definition()).warnings

    second = await start(new)
    await call(*[old, new] * (1 + rollout.is_busy))
    await settle(*[new, old][: 1 + is_rolling])
    if rollout.rolls_back:
        await second.end()
    third = await start(old)
    await until(lambda: not any(old.can_run(call) for call in waiting()), 300)
    for version in (first, second, third):
        await version.end()

    assert waiting() == []
    assert len(runs) == len(calls)
    for worker, received in runs:
        made = calls[received.pop("number")]
        assert (worker.name, received) == (made.version.name, worker.defaults | made.given)


def run(seed):
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await deploy_edit(world, engine, random.Random(seed))

    with simulated(seed, nodes=1) as world:
        world.run(main(), timeout=1_500)


@seeds(20)
def test_a_call_runs_as_it_was_made_or_waits(seed):
    run(seed)


def test_a_worker_that_drops_unknown_arguments_is_found(monkeypatch):
    def forgiving(method):
        def without_unknown(self, payload, *more):
            known = {key: payload[key] for key in payload if key in self.parameters()}
            return method(self, known, *more)

        return without_unknown

    for name in ("check_names", "decode_arguments"):
        monkeypatch.setattr(TaskSignature, name, forgiving(getattr(TaskSignature, name)))
    with pytest.raises((AssertionError, TimeoutError)):
        list(map(run, range(20)))
