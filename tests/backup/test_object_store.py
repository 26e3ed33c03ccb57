"""Backups in a real S3 server."""

from __future__ import annotations

import json
import random
import subprocess
import sys

import pytest

from aegis_cluster import sync
from aegis_cluster.archives.location import open_archive
from aegis_cluster.backup import log_copy
from aegis_cluster.backup.reader import Backup
from aegis_cluster.cli.app import run
from tests.backup.s3_server import BUCKET, counting_proxy, s3_server, use
from tests.needs import needs_minio
from tests.waiting import wait_until

pytestmark = [needs_minio, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def server(module_path):
    with s3_server(module_path) as environment:
        yield environment


@pytest.fixture(autouse=True)
def _environment(server, monkeypatch, tmp_path):
    use(monkeypatch, server)
    monkeypatch.chdir(tmp_path)


def test_backups_are_taken_checked_restored_and_removed(capsys):
    location, rng = f"s3://{BUCKET}/shop/daily", random.Random(0)
    with sync.StreamingEngine.open("data") as engine:
        engine.create_topic("orders", partitions=2)
        engine.publish_many("orders", values := [rng.randbytes(1_000) for _ in range(3_000)])
        first = engine.backup(location)
        engine.backup(f"{location}-other")
        engine.publish_many("orders", [rng.randbytes(1_000) for _ in range(30)])
        archive = open_archive(location)
        earlier = set(archive.entries("chunks"))
        second = engine.backup(location)
    assert second.written_bytes < first.written_bytes / 20
    assert run(["backup", "verify", location]) == 0

    name = max(set(archive.entries("chunks")) - earlier, key=lambda entry: entry.size).name
    archive.write(name, archive.read(name)[:-1])
    assert run(["backup", "verify", location]) == 1
    assert run(["backup", "verify", location, "--backup", "1"]) == 0
    restore = ["backup", "restore", location, "--embedded", "--into"]
    assert run([*restore, "refused"]) == 1
    assert run([*restore, "restored", "--backup", "1"]) == 0
    with sync.StreamingEngine.open("restored") as engine:
        assert {message.payload for message in engine.history("orders", 4_000)} == set(values)
    assert run(["backup", "delete", location, "--yes", "2"]) == 0
    assert archive.read(name) is None
    assert not list(archive.entries("running"))
    assert run(["backup", "verify", location]) == 0
    assert run(["backup", "verify", f"{location}-other"]) == 0
    capsys.readouterr()
    assert run(["backup", "list", location, "--json"]) == 0
    assert [backup["number"] for backup in json.loads(capsys.readouterr().out)] == [1]


@pytest.mark.parametrize(
    ("bucket", "changed", "says"),
    [
        ("no-such-bucket", {}, "bucket does not exist"),
        (BUCKET, {"AWS_SECRET_ACCESS_KEY": "wrong-secret"}, "signature"),
        (BUCKET, {"AWS_ALLOW_HTTP": "false"}, "AWS_ALLOW_HTTP=true"),
    ],
)
def test_a_store_that_refuses_gives_a_sentence(bucket, changed, says, monkeypatch, capsys):
    for name, value in changed.items():
        monkeypatch.setenv(name, value)
    assert run(["backup", "verify", f"s3://{bucket}/shop"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert says in line
    assert "secret" not in line


@pytest.mark.parametrize(
    ("options", "directory", "topic"),
    [
        ("--embedded --into new", "new", "orders"),
        ("--topic orders --as again --bootstrap ./data", "data", "again"),
    ],
)
def test_a_restore_that_is_killed_half_way_does_not_read_the_first_half_again(
    server, monkeypatch, tmp_path, options, directory, topic
):
    monkeypatch.setattr(log_copy, "RUN_BYTES", 20_000)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    location, rng = f"s3://{BUCKET}/{topic}", random.Random(0)
    values = [rng.randbytes(100_000) for _ in range(40)]
    with sync.StreamingEngine.open("data") as engine:
        engine.create_topic("orders")
        for value in values:
            engine.publish("orders", value)
        engine.backup(location)
    backup = Backup(open_archive(location))
    runs = [f"/{BUCKET}/{topic}/{run.path}" for run in backup.manifest.logs[-1].runs]
    first, second = runs[:20], runs[20:]
    command, asked = ["backup", "restore", location, *options.split()], []
    with counting_proxy(server, lambda path: asked.append(path) or path not in second) as proxy:
        use(monkeypatch, proxy)
        with subprocess.Popen([sys.executable, "-m", "aegis_cluster.cli", *command]) as process:
            try:  # it reads this one ahead once it has used the whole first half
                last = second[backup.archive.parallel_reads - 1]
                wait_until(lambda: last in asked, "half of the backup is read")
            finally:
                process.kill()
    again = []
    with counting_proxy(server, lambda path: again.append(path) or True) as proxy:
        use(monkeypatch, proxy)
        assert run(command) == 0
    assert {again.count(path) for path in first} == {0}
    assert {again.count(path) for path in second} == {1}
    assert not list(tmp_path.glob("cache/*/*"))
    with sync.StreamingEngine.open(directory) as engine:
        assert [message.payload for message in engine.history(topic, 99)] == values
