"""A thousand checkouts on three nodes with keys and ACLs, while nodes and workers are killed, and
the workers get new code."""

import asyncio
import shutil
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from tests.cluster_directory import ENVIRONMENT, Directory

pytestmark = [pytest.mark.release, pytest.mark.processes, pytest.mark.timeout(1200)]

ORDERS = 1_000
CHAOS_S = 60
KILLS = 8


def start_worker(stack, directory, version):
    key = ("--client-key", "nodes/keys/shop.key")
    command = [sys.executable, "-m", "aegis_cluster.cli", "worker", "shop:tasks", *key]
    log = stack.enter_context((directory.path / "workers.log").open("ab"))
    environment = ENVIRONMENT | {"SHOP_VERSION": str(version)}
    worker = subprocess.Popen(command, cwd=directory.path, env=environment, stdout=log, stderr=log)
    stack.enter_context(worker)
    stack.callback(worker.kill)
    return worker


async def kill_and_deploy(stack, directory):
    workers = [start_worker(stack, directory, 1) for _ in range(2)]
    for number in range(KILLS):
        await asyncio.sleep(CHAOS_S / KILLS)
        workers.pop(0).kill()
        workers.append(start_worker(stack, directory, 1 if number < KILLS // 2 else 2))


async def check_out(engine, order):
    await asyncio.sleep(order / ORDERS * CHAOS_S)
    call = {"headers": {"function": "checkout"}, "id": str(order)}
    task = await retry_transient(partial(engine.enqueue, "orders", {"order": order}, **call))
    await asyncio.sleep(order % 10)
    assert await retry_transient(partial(task.signal, "address", f"house {order}", id="first"))
    return await task.result()


async def run_shop(stack, directory):
    nodes = bootstrap_of(directory.nodes())
    async with StreamingEngine.connect(nodes) as engine:
        deploying = asyncio.create_task(kill_and_deploy(stack, directory))
        results = await asyncio.gather(*(check_out(engine, order) for order in range(ORDERS)))
        with suppress(asyncio.CancelledError):
            await deploying
    return results


def test_checkouts_match_the_ledger(tmp_path, monkeypatch):
    directory = Directory(tmp_path, free_base_port())
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("AEGIS_BOOTSTRAP", raising=False)
    shutil.copy(Path(__file__).with_name("shop.py"), tmp_path)
    with ExitStack() as stack:
        provider = stack.enter_context(closing(sqlite3.connect("provider.db")))
        provider.execute("CREATE TABLE calls (number, key)")
        stack.callback(directory.run, "cluster", "down")
        directory.run("cluster", "up", "--secure", "--base-port", str(directory.base_port))
        directory.run("keys", "new", "shop", "--out", "nodes/keys")
        shutil.copy("nodes/keys/shop.pub", "nodes/keys/clients")
        for command in (
            "topic create orders",
            "topic create payments",
            "acl add --user client --admin",
            "acl add --user shop --producer --consumer --topic orders --queue workers",
            "acl add --user shop --producer --topic payments",
            "acl enable",
        ):
            directory.run(*command.split())
        chaos = stack.enter_context(directory.start("cluster", "chaos", "--for", f"{CHAOS_S}s"))
        results = asyncio.run(run_shop(stack, directory))
        said = b"".join(chaos.communicate()).decode()
        assert chaos.returncode == 0, said
        published = [message["payload"] for message in directory.consume("payments")]
        calls = provider.execute("SELECT number, key FROM calls").fetchall()
    labels = [[f"{item} to house {order}" for item in (1, 2)] for order in range(ORDERS)]
    assert [printed for _, printed in results] == labels
    ledger = [{"order": order, "payment": payment} for order, (payment, _) in enumerate(results)]
    assert sorted(published, key=lambda payment: payment["order"]) == ledger
    assert sorted(order for order, _ in set(calls)) == list(range(ORDERS))
    assert len({key for _, key in calls}) == ORDERS
