"""The list of a log's objects, against a plain list of all that were uploaded and not expired."""

import random

import pytest

from aegis_cluster.broker.replica.remote_log import RemoteChange, RemoteLog, Writer
from aegis_cluster.broker.tiering import planning
from aegis_cluster.broker.tiering.cleanup import WriterHistory
from aegis_cluster.storage.files.checked_file import pack_body, unpack_body
from aegis_cluster.storage.objects.log_objects import (
    Authorship,
    RemoteObject,
    author_of,
    decode_index,
    object_name,
    page_of,
)
from aegis_cluster.storage.types import LogPoint
from aegis_cluster.wire.frame import FrameHeader, FrameKind
from tests.planted import assert_found, fails, replacing

WIDTH = 3


def uploaded(number):
    begin, end = (LogPoint(n, 1, bytes(8), 10 * n) for n in (number, number + 1))
    return RemoteObject(f"object {number}", 0, begin, end, 100, 10, number, number, end.offset)


def reloaded(remote):
    copy = RemoteLog()
    loader = copy.loader()
    for chunk in remote.slices():
        loader.add(unpack_body(pack_body(chunk)))
    loader.finish()
    return copy


def leaves(objects, pages):
    for stored in objects:
        if stored.level:
            yield from leaves(decode_index(pages[stored.name], stored.name).objects, pages)
        else:
            yield stored


def next_change(remote, pages):
    objects = remote.objects
    if expired := planning.count_expired(remote):
        return {"removed": expired}
    if objects and objects[0].level:
        return {
            "removed": 1,
            "added": decode_index(pages[objects[0].name], objects[0].name).objects,
        }
    if (position := planning.next_page(objects)) is not None:
        page, data = page_of(f"page {len(pages)}", objects[position : position + WIDTH])
        pages[page.name] = data
        return {"position": position, "removed": WIDTH, "added": (page,)}
    return None


def play(seed):
    rng = random.Random(seed)
    remote, model, pages = RemoteLog(), [], {}

    def apply(**change):
        header = FrameHeader(0, 0, FrameKind.POSITION, 0, 1, 1, 0, b"")
        remote.apply(header, None, memoryview(RemoteChange("cluster", **change).encode()))

    for number in range(300):
        model.append(uploaded(number))
        apply(position=len(remote.objects), added=(model[-1],))
        if rng.random() < 0.05:
            start = model[0].begin.offset + rng.randrange(min(200, 10 * len(model) + 1))
            remote.apply_log_start(start)
            model = [stored for stored in model if stored.end.offset > remote.start]
        for _ in range(50):
            if (change := next_change(remote, pages)) is None:
                break
            apply(**change)
        assert change is None, "the list does not come to rest"
        remote = reloaded(remote) if rng.random() < 0.2 else remote
        assert list(leaves(remote.objects, pages)) == model
        assert remote.size == 100 * len(model)
        assert len(remote.objects) <= 6 * WIDTH + len(model) // WIDTH**2
        assert all(stored.level <= planning.LEVELS for stored in remote.objects)


@pytest.fixture(autouse=True)
def narrow_pages(monkeypatch):
    monkeypatch.setattr(planning, "PAGE_OBJECTS", WIDTH)


@pytest.mark.parametrize("seed", range(3))
def test_the_list_has_each_kept_object_once_and_stays_short(seed):
    play(seed)


def test_the_model_finds_an_object_that_expires_too_early():
    def count_begun(remote):
        return sum(stored.begin.offset < remote.start for stored in remote.objects)

    assert_found(replacing(planning, "count_expired", count_begun), fails(play), range(3))


def test_a_name_shows_its_author():
    author = Authorship(last_index=90, term=3, writer=2**61)
    name = object_name("cluster/7", 500, author, 12)
    assert author_of(name) == author_of(f"{name}.1a2b3c4d.unfinished") == author
    assert author_of("cluster/7/notes.txt") is None


@pytest.mark.parametrize(
    ("author", "is_ours"),
    [
        (Authorship(19, 2, 11), True),
        (Authorship(20, 2, 11), False),  # it has gone on writing after its successor began
        (Authorship(49, 3, 12), True),
        (Authorship(50, 3, 12), False),
        (Authorship(15, 2, 99), False),
        (Authorship(15, 1, 99), True),  # lost in a recovery
    ],
)
def test_a_history_knows_its_own_objects(author, is_ours):
    history = WriterHistory([Writer(11, 2, 10), Writer(12, 3, 20)], 4, 50, recovered_term=2)
    assert history.includes(author) is is_ours
