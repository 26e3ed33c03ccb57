"""The verdict about a checkpoint equals a comparison of whole histories."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from aegis_cluster import Checkpoint, Continuity, Misuse
from aegis_cluster.broker.replica.timeline import Timeline, checked_values
from aegis_cluster.client.read.checkpoint import Point
from aegis_cluster.client.read.continuity import classify_point
from aegis_cluster.wire import fingerprint
from aegis_cluster.wire.frame import FrameHeader, FrameKind
from aegis_cluster.wire.messages.records import FoundHistory
from tests.planted import assert_found, fails, replacing


def histories(rng, *, clock_stands):
    """Lists of frames with one record. Each continues a part of another, so terms repeat."""
    histories, now = [[]], 1_000
    for _ in range(6):
        log = rng.choice(histories)[: rng.randint(0, 12)]
        term, now = (log[-1].term if log else 0) + 1, now + (not clock_stands)
        for _ in range(rng.randint(0, 6)):
            now += rng.randint(0, 2) * (not clock_stands)
            log.append(FrameHeader(0, 0, FrameKind.DATA, 0, term, 0, now, rng.randbytes(8)))
        histories.append(log)
    return histories


def answer(rng, log, start, offset, *, has_frames):
    timeline = Timeline()
    for number, header in enumerate(log):
        timeline.apply_batch(header, number)
        if rng.random() < 0.2:
            saved, timeline = timeline.to_values(), Timeline()
            timeline.load(checked_values(saved))
    found = fingerprint.of_frame(log[offset - 1]) if has_frames and 0 < offset <= len(log) else 0
    return FoundHistory(0, start, len(log), len(log), None, start, tuple(timeline.spans), found)


def compare(*, clock_stands):
    """Either the frames or the times are there to tell histories apart."""
    verdicts = Counter()
    for seed in range(400):
        rng = random.Random(seed)
        then, now = rng.choices(histories(rng, clock_stands=clock_stands), k=2)
        read, start = then[: rng.randint(0, len(then))], rng.randint(0, len(now))
        point = Point(len(read), fingerprint.of_frame(read[-1]) if read else 0)
        right = Continuity.HOLE if len(read) < start else Continuity.CONTINUES
        if now[: len(read)] != read:
            right = Continuity.DIVERGED
        got, following = classify_point(
            point, answer(rng, now, start, len(read), has_frames=clock_stands)
        )
        assert got == right, seed
        verdicts[got] += 1
        if following is not None:
            again = answer(rng, now, start, following.offset, has_frames=clock_stands)
            assert classify_point(following, again)[0] == Continuity.CONTINUES, seed
            assert not any(frame in read for frame in now[following.offset :]), seed
            skipped = now[start : following.offset]
            assert all(frame.time_ms <= read[-1].time_ms for frame in skipped), seed
    return verdicts


@pytest.mark.parametrize("clock_stands", [False, True])
def test_a_verdict_is_that_of_the_whole_histories(clock_stands):
    verdicts = compare(clock_stands=clock_stands)
    assert all(verdicts[kind] > 30 for kind in Continuity)


@pytest.mark.parametrize(("name", "result"), [("fits", True), ("differ", False)])
def test_a_check_without_times_or_without_chains_is_found(name, result):
    mistake = replacing(fingerprint, name, lambda *_: result)
    assert_found(mistake, fails(lambda: compare(clock_stands=name == "differ")))


def test_a_node_of_an_earlier_release_reports_what_offsets_can():
    log, seen = FoundHistory(0, 3, 9, 9), fingerprint.of_time(5)
    verdicts = [classify_point(Point(offset, seen), log)[0] for offset in (2, 3, 9, 10)]
    assert verdicts == ["hole", "continues", "continues", "diverged"]


def test_earlier_releases_read_the_text_as_its_offsets():
    checkpoint = Checkpoint({1: Point(0), 0: Point(17, 2**62)})
    assert Checkpoint.of(str(checkpoint)) == checkpoint
    pairs = [pair.split(":") for pair in str(checkpoint).split(",") if pair]
    assert {int(number): int(offset) for number, offset in pairs} == {0: 17, 1: 0}


@pytest.mark.parametrize("bad", ["0", "0:-1", f"0:{2**63}", "0:5,1:6,,0:1", {0: 1.5}, 7, b"0:1"])
def test_other_values_are_refused(bad):
    with pytest.raises(Misuse, match="is not a position or a checkpoint"):
        Checkpoint.of(bad)
