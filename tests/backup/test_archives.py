"""Backups of an embedded engine in a directory: their sizes, damage, removal and commands."""

from __future__ import annotations

import asyncio
import json
import os
import random
import shutil
import sys
from pathlib import Path

import pytest

from aegis_cluster import StreamingEngine, sync
from aegis_cluster.archives.location import open_archive
from aegis_cluster.backup import log_copy, presence
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.verify import verify_backups
from aegis_cluster.broker.maintenance import backups
from aegis_cluster.cli.app import run
from aegis_cluster.cli.backup import progress
from aegis_cluster.errors import BackupDamaged
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from tests.backup.chunk_memory import ByteCounter

RNG = random.Random(0)


def payloads(count):
    return [RNG.randbytes(1_000) for _ in range(count)]


def files(directory):
    return {path: path.stat().st_size for path in Path(directory).rglob("*") if path.is_file()}


def read_all(location, wanted=None):
    """Return the values of all records, as a restore reads them."""
    backup, values = Backup(open_archive(location), wanted), []
    for log in backup.manifest.logs:
        backup.package(log), list(backup.slices(log))
        for data in backup.frames(log):
            for position, header in iter_frames(data):
                if header.kind is FrameKind.DATA:
                    values += [r.value for r in decode_batch(frame_payload(data, header, position))]
    return values


def damages(location):
    return list(verify_backups(open_archive(location)).values())


@pytest.fixture(scope="module")
def taken(module_path):
    """An engine's directory with two backups, and the files of the first."""
    with sync.StreamingEngine.open(module_path / "data") as engine:
        engine.create_topic("orders", partitions=2)
        engine.publish_many("orders", payloads(500))
        engine.backup(module_path / "saved")
        first = {
            path.relative_to(module_path): size
            for path, size in files(module_path / "saved").items()
        }
        engine.publish_many("orders", payloads(5))
        engine.backup(module_path / "saved")
    return first


@pytest.fixture
def first(taken, module_path, tmp_path, monkeypatch):
    """Work in a directory with a copy of these backups."""
    shutil.copytree(module_path / "saved", tmp_path / "saved")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("AEGIS_BOOTSTRAP", raising=False)
    return taken


@pytest.fixture
def create(first, module_path):
    command = ["backup", "create", "saved", "--bootstrap", str(module_path / "data")]
    return lambda *options: run([*command, *options])


def test_the_second_backup_has_everything_and_writes_only_what_is_new(first):
    assert [len(read_all("saved", number)) for number in (1, 2)] == [500, 505]
    assert sum(files("saved").values()) < 1.05 * sum(first.values())
    assert all(path.stat().st_mode & 0o077 == 0 for path in Path("saved").rglob("*"))


def flipped(data):
    at = RNG.randrange(len(data))
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


@pytest.mark.parametrize("spoil", [flipped, lambda data: data[:-1], lambda data: b"", None])
def test_damage_in_any_file_is_refused_and_the_backup_before_works(first, spoil):
    for path in files("saved"):
        if spoil is None and path.parent.name == "backups":
            continue  # then there is no such backup
        data = path.read_bytes()
        path.write_bytes(spoil(data)) if spoil else path.unlink()
        assert any(damages("saved")), path
        if path not in first:
            with pytest.raises(BackupDamaged, match="`--backup 1`"):
                read_all("saved")
            assert len(read_all("saved", 1)) == 500
        path.write_bytes(data)
    assert damages("saved") == [None, None]


def test_every_byte_of_a_manifest_counts(first):
    path = max(Path("saved/backups").iterdir())
    data = path.read_bytes()
    for at in range(len(data)):
        path.write_bytes(data[:at] + bytes([data[at] ^ 0x10]) + data[at + 1 :])
        with pytest.raises(BackupDamaged):
            Backup(open_archive("saved"))


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_new_backup_does_not_build_on_damage(first, create, is_silent):
    path = max(first, key=first.get)
    path.write_bytes(flipped(path.read_bytes()))
    os.utime(path, (0, 0) if is_silent else None)
    assert create(*["--full"] * is_silent) == 0
    assert damages("saved")[-1] is None
    assert len(read_all("saved")) == 505


def test_verify_names_the_file_and_the_newest_whole_backup(first, capsys):
    path = max(files("saved/chunks").keys() - first.keys(), key=lambda path: path.stat().st_size)
    path.unlink()
    assert run(["backup", "verify", "saved"]) == 1
    out, err = capsys.readouterr()
    assert out.startswith("backup 1 is whole\nbackup 2 is damaged: orders/")
    assert f"{path.name} is missing" in out
    assert "`--backup 1`" in err
    assert run(["backup", "prune", "saved", "--yes", "--keep", "1"]) == 1
    assert run(["backup", "delete", "saved", "--yes", "2"]) == 0
    assert files("saved") == first


def test_pruning_leaves_whole_backups_and_the_files_of_others(first, capsys):
    foreign = Path("saved/chunks/notes.txt")
    left_over = Path(f"saved/chunks/00/{'0' * 32}.12345678.unfinished")
    dead = Path("saved/running/create-12345678")
    for path in (foreign, left_over, dead):
        path.parent.mkdir(exist_ok=True)
        path.write_text("x")
    os.utime(dead, (0, 0))
    assert run(["backup", "prune", "saved", "--yes", "--keep", "1", "--json"]) == 0
    assert len(json.loads(capsys.readouterr().out)["removed"]) == 1
    assert [path.exists() for path in (foreign, left_over, dead)] == [True, False, False]
    assert len(read_all("saved", 2)) == 505


def test_no_chunk_is_removed_while_a_manifest_cannot_be_read(first, capsys):
    max(Path("saved/backups").iterdir()).write_bytes(b"cut")
    chunks = files("saved/chunks")
    assert run(["backup", "prune", "saved", "--yes", "--keep", "1"]) == 1
    assert run(["backup", "list", "saved"]) == 0
    assert "cannot be read" in capsys.readouterr().out
    assert run(["backup", "delete", "saved", "--yes", "1"]) == 0
    assert files("saved/chunks") == chunks


def test_nothing_is_removed_while_a_backup_is_taken(first, monkeypatch):
    monkeypatch.setattr(presence, "RENEW_S", 0.01)

    async def main():
        async with presence.ArchiveLockFile(open_archive("saved"), presence.CREATING).kept():
            return await asyncio.to_thread(run, ["backup", "delete", "saved", "--yes", "1"])

    assert asyncio.run(main()) == 1
    assert damages("saved") == [None, None]


def test_progress_shows_in_a_pipe_too(first, monkeypatch, capsys):
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0)
    assert run(["backup", "verify", "saved"]) == 0
    done, total = capsys.readouterr().err.splitlines()[-1].removeprefix("checking: ").split(" of ")
    assert done == total


@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        ("verify nowhere", 2, "no finished backup"),
        ("prune nowhere --keep 1", 2, "no finished backup"),
        ("prune saved --keep 0", 2, "--keep"),
        ("delete saved 3", 2, "has no backup 3"),
        ("verify saved --backup 0", 2, "has no backup 0"),
        ("verify file", 1, "Not a directory"),
        ("verify ftp://127.0.0.1/path", 2, "s3://bucket/prefix"),
        ("verify s3://user:secret@bucket/path", 2, "come from the environment"),
        ("verify s3://bucket/path", 2, "aegis-cluster[backup]"),
    ],
)
def test_a_wrong_place_gives_a_sentence(first, monkeypatch, capsys, words, code, says):
    monkeypatch.setitem(sys.modules, "obstore", None)
    Path("file").touch()
    assert run(["backup", *words.split()]) == code
    error = capsys.readouterr().err
    assert says in error
    assert "secret" not in error
    assert not Path("nowhere").exists()


def test_two_at_once_do_no_harm_and_hold_no_data_that_they_have_copied(tmp_path, monkeypatch):
    monkeypatch.setattr(log_copy, "RUN_BYTES", 20_000)
    monkeypatch.setattr(backups, "FRAMES_BYTES", 50_000)
    held, add = ByteCounter(), log_copy.FrameRunBuilder.add

    def counted(runs, *frames):
        return [(run, held.counted(data)) for run, data in add(runs, *frames)]

    async def main():
        async with StreamingEngine.open(tmp_path / "data") as engine:
            await engine.create_topic("orders", partitions=1)
            for _ in range(100):
                await engine.publish_many("orders", payloads(30))
            await asyncio.gather(*(engine.backup(tmp_path / "both") for _ in range(2)))
            monkeypatch.setattr(log_copy.FrameRunBuilder, "add", counted)
            await engine.backup(tmp_path / "third")

    asyncio.run(main())
    assert damages(tmp_path / "both") == [None, None]
    assert held.total > 3_000_000
    assert held.most < 200_000


def test_a_mistyped_directory_is_called_one(first, capsys):
    assert run(["backup", "create", "saved", "--bootstrap", "./dataa"]) == 2
    assert "directory './dataa' does not exist" in capsys.readouterr().err
