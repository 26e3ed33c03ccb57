"""Django's connections, the task backend and its results, and the engine that connects late."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import ExitStack
from datetime import timedelta

import pytest
from msgspec.structs import replace

from aegis_cluster import ConfigError, sync
from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.integrations.django.record import TaskRecord
from aegis_cluster.integrations.django.upgrades.store import TaskStore
from aegis_cluster.testing import simulated
from aegis_cluster.testing.postgres_server import postgres
from aegis_cluster.testing.simulator.scheduler import SECOND
from tests.cluster_directory import ENVIRONMENT
from tests.needs import needs_postgres
from tests.places import SimulatedCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def output_of(directory, *command):
    done = subprocess.run(command, cwd=directory, env=ENVIRONMENT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.processes
def test_what_django_expects_of_a_backend(tmp_path):
    output_of(
        tmp_path, sys.executable, "-m", "unittest", "tests.integrations.django_tasks.contract"
    )


@pytest.mark.parametrize(
    "database",
    [
        pytest.param("sqlite", marks=pytest.mark.processes),
        pytest.param("postgres", marks=needs_postgres()),
    ],
)
def test_tasks_commit_with_the_database(tmp_path, database, monkeypatch):
    with ExitStack() as stack:
        if database == "postgres":
            monkeypatch.setitem(
                ENVIRONMENT, "PGHOST", str(stack.enter_context(postgres()).directory)
            )
        program = "tests.integrations.django_tasks.transactions"
        output_of(tmp_path, sys.executable, "-m", "unittest", program)


@pytest.mark.processes
def test_the_admin_lists_tasks(tmp_path):
    output_of(tmp_path, sys.executable, "-m", "unittest", "tests.integrations.django_tasks.admin")


@needs_postgres()
def test_a_lost_connection_costs_the_next_job_no_attempt(tmp_path):
    with postgres() as server:
        program = "tests.integrations.django_connections"
        lines = output_of(tmp_path, sys.executable, "-m", program, server.directory).splitlines()
    assert lines == ["default [1, 1]", "checked [1, 1]"] * 3


def test_legacy_results_expire_and_leave_the_disk_but_a_deferred_task_stays_known():
    ids = [f"{number:028}abcd" for number in range(20)]

    async def fill(store, engine):
        await engine.create_topic("tasks.default")
        now = from_ms(now_ms())
        for id in ids:
            await store.save(record := TaskRecord("t", id=id))
            await store.save(replace(record, status="SUCCESSFUL", finished_at=now))
        ids.append("1" * 32)  # release 0.4 begins the id of a task that is 20 days away with 1
        await store.save(TaskRecord("t", id=ids[-1], run_after=now + timedelta(days=20)), 1)

    async def look(store, engine):
        await asyncio.sleep(5)
        found = [await store.load(id) for id in (ids[0], ids[-1])]
        return [handle and handle.status for handle in found], len(
            await engine.history("tasks._results", 99)
        )

    with simulated(nodes=1) as world:

        def after(days, work):
            world.scheduler.skip(days * 86_400 * SECOND)
            run = SimulatedCluster(world).run_with_engine
            return run(lambda engine: work(TaskStore(engine, "tasks", timedelta(hours=1)), engine))

        after(0, fill)
        assert after(0, look) == (["SUCCESSFUL", "READY"], 40)
        assert after(1, look) == ([None, "READY"], 40)
        assert after(18, look) == ([None, "READY"], 0)
        assert after(9, look) == ([None, None], 0)


def test_a_lazy_engine_connects_at_its_first_use_and_shares_a_directory(tmp_path, monkeypatch):
    monkeypatch.delenv("AEGIS_BOOTSTRAP", raising=False)
    with sync.LazyEngine() as lazy:
        with pytest.raises(ConfigError, match="AEGIS_BOOTSTRAP"):
            lazy.list_topics()
        monkeypatch.setenv("AEGIS_BOOTSTRAP", str(tmp_path))
        with sync.StreamingEngine.connect() as first:
            first.create_topic("t")
            lazy.publish("t", 1)
        lazy.publish("t", 2)
        lazy.close()
        assert [message.payload for message in lazy.history("t", 9)] == [1, 2]
