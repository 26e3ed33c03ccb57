"""Backups in a store that is busy, full or protected, and restores that are interrupted."""

from __future__ import annotations

import json
import random
import threading
from collections import Counter
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest.mock import Mock

import pytest

from aegis_cluster import sync
from aegis_cluster.archives import object_store
from aegis_cluster.archives.location import open_archive
from aegis_cluster.backup import log_copy
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.read_ahead import ReadAhead
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.remove import plan_delete, plan_prune, remove
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.verify import verify_backups
from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.cli.app import run
from aegis_cluster.errors import ConfigError, StorageFailed
from aegis_cluster.testing.simulator.disk import SimulatedCrash
from aegis_cluster.testing.simulator.machine import new_disk
from chaos.restore.run import restore
from tests.backup.s3_server import environment_for, use
from tests.backup.test_maintenance import with_shelf
from tests.waiting import WAIT_MAX_S

# ---- the requests of the real obstore


@pytest.fixture
def store(monkeypatch):
    """An archive whose server gives the failures in `script`, and then succeeds."""
    pytest.importorskip("obstore")
    script, headers = [], []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            headers.append(self.headers)
            status, code = script.pop(0) if script else (200, "")
            if code == "stall":
                self.rfile.read(1)  # until the client gives up
                return
            body = f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode()
            body = body if code else b"content"
            self.send_response(status)
            self.send_header("Content-Length", str(len(body) + (code == "cut")))
            self.send_header("ETag", '"1"')
            self.end_headers()
            self.wfile.write(body)

        do_PUT, log_message = do_GET, Mock()

    monkeypatch.setattr(object_store, "RETRIES", Backoff(0, 0))
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        use(monkeypatch, environment_for(server.server_port))
        yield Mock(open=partial(open_archive, "s3://bucket/shop"), script=script, headers=headers)
        server.shutdown()


@pytest.mark.slow
def test_transient_failures_are_retried_and_logged(store, monkeypatch, caplog):
    monkeypatch.setenv("AWS_TIMEOUT", "500ms")
    store.script += [(503, "SlowDown")] * 20 + [(429, "Many"), (400, "RequestTimeout")]
    store.script += [(200, "stall"), (200, "cut"), (400, "KMS.ThrottlingException")]
    assert store.open().read("a")
    assert not store.script
    assert "Retrying for up to 600 s" in caplog.text


@pytest.mark.parametrize(
    ("answer", "says"),
    [
        ((403, "AccessDenied"), "permissions"),
        ((400, "XMinioAdminBucketQuotaExceeded"), "backup prune"),
        ((507, "XMinioStorageFull"), "backup prune"),
        ((501, "NotImplemented"), "NotImplemented"),
    ],
)
def test_other_failures_are_not_retried(store, answer, says):
    store.script.append(answer)
    with pytest.raises(StorageFailed, match=says):
        store.open().write("a", b"")


def test_retries_end_with_the_real_reason_or_with_their_check(store, monkeypatch):
    store.script += [(503, "SlowDown")] * 2
    with pytest.raises(KeyError):
        store.open().write("a", b"", Mock(side_effect=[None, KeyError]))
    monkeypatch.setattr(object_store, "RETRY_TIMEOUT_S", 0)
    with pytest.raises(StorageFailed, match=r"SlowDown \(503\). Run the command again"):
        store.open().read("a")


def test_a_bucket_that_demands_checksums_gets_them(store):
    store.script.append((400, "Content-MD5 OR x-amz-checksum- HTTP header is required"))
    archive = store.open()
    archive.write("a", b"1"), archive.write("b", b"2")
    assert ["x-amz-checksum-sha256" in sent for sent in store.headers] == [False, True, True]


@pytest.mark.parametrize("url", ["s3:/b/x", "s3:b", "s3//b", "S3://b", " s3://b", "https:/b"])
def test_a_mistyped_url_is_no_folder(url):
    with pytest.raises(ConfigError, match="s3://bucket/prefix"):
        open_archive(url)


def test_reads_run_in_parallel_and_come_in_order():
    together = threading.Barrier(3, timeout=WAIT_MAX_S)
    source = Mock(read=lambda name: (together.wait(), name)[1])
    assert "".join(map(ReadAhead(source, "abcdef", 3).read, "abcdef")) == "abcdef"


# ---- archives that take no write, or no deletion


def test_backups_go_on_where_nothing_may_be_deleted():
    async def work(shelf):
        shelf.archive.delete = Mock(side_effect=StorageFailed("Access Denied"))
        shelf.archive.files["running/create-12345678"] = b"", 0
        await create_backup(shelf.engine.cluster, shelf.archive, timeout_s=9)
        assert list(verify_backups(shelf.archive).values()) == [None]

    with_shelf(work)


@pytest.mark.parametrize("meanwhile", ["a killed backup", "a new backup"])
def test_a_full_archive_is_pruned_without_harm_to_other_backups(meanwhile):
    async def work(shelf):
        archive, backup = shelf.archive, await shelf.create()
        manifest = {path: file for path, file in archive.files.items() if backup.name in path}
        archive.write = Mock(side_effect=StorageFailed("Bucket quota exceeded"))
        if meanwhile == "a killed backup":
            archive.files["running/create-12345678"] = b"", 0
            await remove(archive, partial(plan_delete, names=[backup.name]))
            assert not archive.files
            return

        def plan(archive):
            planned = plan_prune(archive, 1)
            archive.files |= manifest
            return planned

        del archive.files[f"backups/{backup.name}"]
        await remove(archive, plan)
        assert verify_backups(archive) == {backup.name: None}

    with_shelf(work)


# ---- restores


@pytest.mark.slow
def test_a_restore_that_is_killed_again_and_again_reads_each_chunk_once(monkeypatch):
    monkeypatch.setattr(log_copy, "RUN_BYTES", 10_000)
    archives, rng = [], random.Random(0)

    async def work(shelf):
        for _ in range(80):
            await shelf.engine.publish("orders", rng.randbytes(4_000))
        await create_backup(shelf.engine.cluster, shelf.archive, timeout_s=9)
        archives.append(shelf.archive)

    with_shelf(work)
    (archive,), disk, reads = archives, new_disk(), Counter()
    saved, read = SavedCluster(Backup(archive)), archive.read
    runs = [run.path for run in saved.backup.manifest.logs[-1].runs]
    fatal = set(runs[3::4])

    def read_or_die(name):
        if name in fatal:
            fatal.remove(name)
            raise SimulatedCrash
        reads[name] += 1
        return read(name)

    archive.read = read_or_die
    for _ in range(len(fatal)):
        with pytest.raises(SimulatedCrash):
            restore(saved, disk, rng.choice((1, 3)))
        disk.restart()
    restore(saved, disk, 1)
    assert len(runs) > 12
    assert {reads[path] for path in runs} == {1}
    assert disk.list_dir("/restored") == ["data", "nodes"]


@pytest.mark.slow
def test_the_backups_of_two_clusters_are_distinguished(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    created = []
    for name in ("production", "staging", "production"):
        with sync.StreamingEngine.open(name) as engine:
            engine.create_topic(f"topic-{len(created)}")
            created.append(engine.backup("saved"))
    command = ["backup", "restore", "saved", "--embedded", "--json", "--into"]
    assert run([*command, "a"]) == run([*command, "a", "--cluster", "none"]) == 2
    assert f"{created[1].cluster_id} (newest: 2)" in capsys.readouterr().err
    assert run([*command, "a", "--cluster", created[1].cluster_id[:8]]) == 0
    assert json.loads(capsys.readouterr().out)["backup"] == 2

    before = sorted(Path("saved").rglob("*"))
    assert run(["backup", "prune", "saved", "--keep", "1", "--dry-run"]) == 0
    assert "keep: 2, 3\nremove: 1\n" in capsys.readouterr().out
    assert sorted(Path("saved").rglob("*")) == before

    Path("saved", next(Backup(open_archive("saved")).manifest.chunks()).path).unlink()
    assert run([*command, "b", "--backup", "3"]) == 1
    assert "`--backup 1`" in capsys.readouterr().err
