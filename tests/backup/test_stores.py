"""Every kind of archive behaves like a dict, and a directory syncs before it promises."""

from __future__ import annotations

import errno
import os
import random
from unittest.mock import Mock

import pytest

from aegis_cluster.archives.location import open_archive
from aegis_cluster.errors import ConfigError, StorageFailed
from aegis_cluster.host import mounts, system
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive


def object_store(monkeypatch, store=None):
    """With obstore's own store in memory, so nothing is dialled."""
    stores = pytest.importorskip("obstore.store")
    monkeypatch.setattr(stores, "from_url", lambda *_, **__: store or stores.MemoryStore())
    return open_archive("s3://bucket/shop/")


@pytest.mark.parametrize("kind", ["directory", "memory", "object store"])
def test_an_archive_equals_a_dict(kind, tmp_path, monkeypatch):
    plain = {"directory": open_archive(tmp_path / "new" / "place"), "memory": MemoryArchive()}
    archive, rng, model = plain.get(kind) or object_store(monkeypatch), random.Random(0), {}
    names = ["a/1", "a/2", "a/deep/3", "ab/4"]
    for name in rng.choices(names, k=30):
        assert [archive.read(each) for each in names] == [model.get(each) for each in names]
        listed = {entry.name: entry.size for entry in archive.entries("a")}
        assert listed == {each: len(data) for each, data in model.items() if each != "ab/4"}
        if rng.random() < 0.6:
            model[name] = rng.randbytes(rng.randrange(3))
            archive.write(name, bytearray(model[name]))
        else:
            model.pop(name, None)
            archive.delete(name)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("404\n<Message>No bucket.</Message>", "No bucket"),
        ("x\nBadScheme", "the address has no TLS.*"),
        ("Late.\nmore", "Late"),
    ],
)
def test_an_error_of_a_store_becomes_a_sentence(text, reason, monkeypatch):
    archive = object_store(monkeypatch, store := Mock(**{"put.side_effect": OSError(text)}))
    with pytest.raises(
        StorageFailed, match=rf"s3://bucket/shop cannot be written: {reason}\. Check"
    ):
        archive.write("a/1", b"")
    assert store.put.call_args.kwargs == {"use_multipart": False}


def test_places_are_named_by_paths_and_urls(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert {str(open_archive(name)) for name in ("~", f"file://{tmp_path}")} == {str(tmp_path)}
    for wrong in ("", "a\0", None, "file://"):
        with pytest.raises(ConfigError, match="no place for backups"):
            open_archive(wrong)


@pytest.mark.parametrize("mounted", ["my disk", "my disk/shop"])
def test_nothing_is_written_below_a_mount_point_without_its_file_system(
    mounted, tmp_path, monkeypatch
):
    point = tmp_path / "my disk"
    point.mkdir()
    table = f"#/dev/a {tmp_path} ext4\n/dev/b none swap\n\nnas:/b {tmp_path}/my\\040disk nfs\n"
    monkeypatch.setattr(mounts, "FSTAB", tmp_path / "fstab")
    mounts.FSTAB.write_text(table)
    with pytest.raises(StorageFailed, match="nothing is mounted there"):
        open_archive(point / "shop").write("a/b", b"x")
    assert not list(point.iterdir())
    open_archive(tmp_path / "beside").write("a/b", b"x")
    monkeypatch.setattr(mounts, "_mounts", lambda: {tmp_path / mounted: "nfs"})
    open_archive(point / "shop").write("a/b", b"x")


def test_a_file_is_synced_before_it_has_its_name_and_its_folders_after(tmp_path, monkeypatch):
    def sync(descriptor):
        paths = {path.stat().st_ino: path for path in (tmp_path, *tmp_path.rglob("*"))}
        path = paths[os.fstat(descriptor).st_ino]
        synced.append(os.listdir(path) if path.is_dir() else (path.suffix, path.read_bytes()))
        if path.is_dir():
            raise OSError(errno.EINVAL, "as on some network file systems")

    archive, synced = open_archive(tmp_path), []
    monkeypatch.setattr(system, "sync_file", sync)
    archive.write("a/b/c", b"data")
    assert [path.stat().st_mode & 0o777 for path in tmp_path.rglob("*")] == [0o700, 0o700, 0o600]
    archive.delete("a/b/c")
    assert synced == [["a"], ["b"], (".unfinished", b"data"), ["c"], []]


@pytest.mark.parametrize("name", ["file", "folder/file"])
def test_a_sync_that_fails_leaves_no_file(name, tmp_path, monkeypatch):
    monkeypatch.setattr(system, "sync_file", Mock(side_effect=[OSError(errno.EIO, "Broken")]))
    with pytest.raises(StorageFailed, match="cannot be written: Broken"):
        open_archive(tmp_path).write(name, b"data")
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]
