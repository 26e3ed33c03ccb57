"""Random edits of a schedule: no tick comes twice, and the new version ticks as it was planned."""

import asyncio
import random

import pytest

from aegis_cluster import Background, Schedule, StreamingEngine, Worker
from aegis_cluster.background.scheduling import planning
from aegis_cluster.client.message import now_ms
from aegis_cluster.testing import simulated
from tests.edits.programs import Deployments
from tests.edits.rollouts import Rollout, check_options, options_of, seeds

pytestmark = pytest.mark.simulation

TIMINGS = [
    ({"every": 4}, 4),
    ({"every": 6}, 6),
    ({"cron": "*/5 * * * * *"}, 5),
    ({"cron": "*/5 * * * * *", "timezone": "Europe/Berlin"}, 5),
]
"""Options, and the seconds between their ticks."""
OPTIONS = {
    "payload": [{"a": 1}, {"a": 2}],
    "missed": ["latest", "all", "skip"],
    "grace": [3, 30],
    "function": [None, "build", "clean"],
    "key": [None, "k"],
    "headers": [None, {"h": "1"}],
    "overlap": ["allow", "skip"],
    "priority": [None, "high"],
    "expires": [None, 3_600],
    "max_deliveries": [None, 2],
    "time_limit": [None, 60],
    "retry_delay": [None, 2],
}


def schedule_of(timing, options):
    given = {name: value for name, value in options.items() if value is not None}
    return Schedule("jobs", "tick", **timing[0], **given)


async def deploy_edit(world, engine, chance):
    rollout = Rollout.draw(chance)
    options = {name: values[0] for name, values in OPTIONS.items()}

    def edits(count):
        return {name: chance.choice(OPTIONS[name]) for name in chance.sample([*OPTIONS], count)}

    old = (chance.choice(TIMINGS), options | edits(3))
    new = (chance.choice([old[0], *TIMINGS]), old[1] | edits(chance.choice([0, 2, 4])))
    ticks, deployments = [], Deployments(world)

    async def record(job):
        ticks.append((round(job.timestamp.timestamp()), job.payload, job.headers.get("function")))

    async def start(code):
        return await deployments.start(lambda e: Background(e, schedule_of(*code)))

    await engine.create_topic("jobs", partitions=1)
    async with Background(engine, Worker("jobs", "workers", record)):
        assert (await schedule_of(*old)._planners()[0].plan(engine)).is_new
        version, current = await start(old), old
        await asyncio.sleep(13)
        for code in [new, old] if rollout.rolls_back else [new]:
            if rollout.old_version != "rolling":
                await version.end(rollout.old_version)
                await asyncio.sleep(50 if rollout.has_expired_input else 1)
            (planner,) = schedule_of(*code)._planners()
            plan = await planner.plan(engine)
            assert plan.outcome == ("kept" if code[0] == current[0] else "migrated"), plan
            assert bool(plan.changes) == (code != current), plan
            offline = planner.compare(schedule_of(*current)._planners()[0].definition())
            assert (offline.outcome, offline.changes) == (plan.outcome, plan.changes)

            before = len(ticks)
            previous, version = version, await start(code)
            await asyncio.sleep(7)
            await previous.end()
            alone_s = now_ms() // 1000 + 1
            await asyncio.sleep(20)
            period = code[0][1]
            due = [time for time in range(alone_s, alone_s + 18) if time % period == 0]
            expected = [(time, code[1]["payload"], code[1]["function"]) for time in due]
            assert [tick for tick in ticks if 0 <= tick[0] - alone_s < 18] == expected
            if code[0] == current[0] and not plan.losses and code[1]["overlap"] == "allow":
                times = sorted(time for time, *_ in ticks[before - 1 :])
                assert times == [*range(times[0], times[-1] + 1, period)], plan
            current = code
        await version.end()
    assert len({time for time, *_ in ticks}) == len(ticks)


def run(seed):
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await deploy_edit(world, engine, random.Random(seed))

    with simulated(seed, nodes=1) as world:
        world.run(main(), timeout=900)


@seeds(20)
def test_a_start_does_what_was_planned(seed):
    run(seed)


def test_a_plan_that_misses_a_new_timing_is_found(monkeypatch):
    monkeypatch.setattr(planning, "_of_timing", lambda timing: {})
    with pytest.raises(AssertionError, match="PartPlan"):
        list(map(run, range(20)))


def test_every_option_is_drawn_or_has_no_effect():
    another = "It identifies the schedule, so a new value is a new schedule."
    check_options(
        options_of(Schedule),
        drawn=[f"Schedule.{name}" for name in (*OPTIONS, "cron", "every", "timezone")],
        without_effect={"Schedule.topic": another, "Schedule.name": another},
    )
