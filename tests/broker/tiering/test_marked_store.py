"""An empty mount point is an outage: nothing is written to it, and nothing counts as missing."""

import pytest

from aegis_cluster.archives.marked_store import MARK, NOTE, MarkedStore
from aegis_cluster.errors import StorageFailed

CALLS = {
    "write": lambda store: store.write("c/1/new", b"x"),
    "read": lambda store: store.read("c/1/old"),
    "read_range": lambda store: store.read_range("c/1/old", 0, 1),
    "entries": lambda store: list(store.entries("c/1")),
    "folders": lambda store: store.folders("c"),
}


@pytest.fixture
def place(tmp_path):
    (tmp_path / "store").mkdir()
    return tmp_path / "store"


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_an_empty_mount_point_is_an_outage(tmp_path, place, call, restarts):
    store = MarkedStore(str(place), tmp_path)
    store.write("c/1/old", b"old")
    mounted = place.rename(tmp_path / "mounted")
    place.mkdir()
    store = MarkedStore(str(place), tmp_path) if restarts else store
    with pytest.raises(StorageFailed, match=MARK):
        call(store)
    place.rmdir()  # which fails unless it is empty
    mounted.rename(place)
    call(store)
    assert store.read("c/1/none") is None


def test_the_store_of_an_earlier_release_gets_its_mark(tmp_path, place):
    (place / "c" / "1").mkdir(parents=True)
    store = MarkedStore(str(place), tmp_path)
    assert store.folders("other") == []
    assert not (place / MARK).exists()
    assert store.folders("c") == ["1"]
    assert (place / MARK).exists()


def test_a_store_that_is_lost_for_good_is_begun_again_by_the_advice(tmp_path, place):
    MarkedStore(str(place), tmp_path).write("c/1/old", b"old")
    (place / MARK).unlink()
    with pytest.raises(StorageFailed) as refused:
        MarkedStore(str(place), tmp_path).write("c/1/new", b"x")
    assert f"delete {tmp_path / NOTE}" in refused.value.details["advice"]
    (tmp_path / NOTE).unlink()
    MarkedStore(str(place), tmp_path).write("c/1/new", b"x")
