"""Events that a transaction has prepared count once its commit marker is applied."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

from aegis_cluster.broker.events.table import AppendDecision, EventStateMachine
from aegis_cluster.errors import StreamHeld, WrongExpectedVersion
from aegis_cluster.ids import LogIndex, ProducerId, RecordOffset, Term
from aegis_cluster.wire.batch import batch_header, encode_batch
from aegis_cluster.wire.event_frames import ANY, NO_STREAM, encode_annotation
from aegis_cluster.wire.frame import FrameHeader, FrameKind
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from aegis_cluster.wire.markers import Marker
from aegis_cluster.wire.messages.events import StreamAppend as Append
from tests.broker.events.test_state_machine import copy_of, ids
from tests.wire.samples import stamp

ONE, TWO = ProducerId(1), ProducerId(2)
EPOCH = 7


@dataclass
class Log:
    """The log of a leader; frames are applied when they are committed."""

    state_machine: EventStateMachine = field(default_factory=EventStateMachine)
    frames: list[tuple[int, bytes, int, ProducerId | None, Marker | None]] = field(
        default_factory=list
    )
    committed: int = 0
    end: int = 0

    def append(self, *appends: Append, by: ProducerId | None = None) -> AppendDecision:
        decision = self.state_machine.decide(appends, transaction=by is not None)
        if decision.numbered:
            index, offset = LogIndex(len(self.frames) + 1), RecordOffset(self.end)
            self.state_machine.appended(
                decision.numbered, index=index, offset=offset, time_ms=index, producer=by
            )
            count = sum(numbered.count for numbered in decision.numbered)
            self.frames.append((offset, encode_annotation(decision.numbered), count, by, None))
            self.end += count
        return decision

    def mark(self, producer: ProducerId, *, committed: bool) -> None:
        marker = Marker(producer, EPOCH + 1, committed, 1)
        self.frames.append((self.end, b"", 1, producer, marker))
        self.end += 1

    def commit(self, upto: int | None = None) -> None:
        upto = len(self.frames) if upto is None else upto
        for index in range(self.committed + 1, upto + 1):
            apply(self.state_machine, index, *self.frames[index - 1])
        self.committed = max(self.committed, upto)


def apply(
    state_machine: EventStateMachine,
    index: int,
    offset: int,
    annotation: bytes,
    count: int,
    producer: ProducerId | None,
    marker: Marker | None,
) -> None:
    header = FrameHeader(
        0, 0, FrameKind.DATA, len(annotation), Term(1), LogIndex(index), index, b""
    )
    if marker is not None:
        state_machine.transaction_ended(header, marker)
        return
    data = encode_batch(
        [(1, None, b"x", [])] * count,
        producer_id=-1 if producer is None else producer,
        producer_epoch=-1 if producer is None else EPOCH,
        base_sequence=-1 if producer is None else 0,
        attributes=0 if producer is None else TRANSACTIONAL_BIT,
    )
    state_machine.apply(header, batch_header(stamp(data, offset, 1)), memoryview(annotation))


def test_others_cannot_use_a_stream_that_a_transaction_holds() -> None:
    log = Log()
    log.append(Append("a", NO_STREAM, ids(1)), Append("b", NO_STREAM, b""), by=ONE)
    for _ in ("ahead", "committed", "after a snapshot"):
        for append in (Append("a", ANY, ids(2)), Append("b", ANY, ids(3)), Append("b", -1, b"")):
            assert isinstance(log.append(append).error, StreamHeld)
            assert isinstance(log.append(append, by=TWO).error, StreamHeld)
        assert log.state_machine.stream("a") is None
        if log.committed:
            assert log.state_machine.is_held("a")
            log.state_machine = copy_of(log.state_machine)
        log.commit()
    assert log.append(Append("c", ANY, ids(4))).numbered
    log.mark(ONE, committed=True)
    assert isinstance(log.append(Append("a", ANY, ids(2))).error, StreamHeld)
    log.commit()
    state = log.state_machine.stream("a")
    assert state is not None
    assert (state.version, state.index) == (0, 3)  # the marker's frame
    assert not log.state_machine.is_held("a")
    assert log.append(Append("b", NO_STREAM, ids(3))).numbered
    assert log.append(Append("a", NO_STREAM, ids(1))).known  # a repeat with the same ids


def test_an_aborted_append_uses_up_no_version_and_no_id() -> None:
    log = Log()
    log.append(Append("a", ANY, ids(1)))
    log.append(Append("a", 0, ids(2, 3)), by=ONE)
    log.mark(ONE, committed=False)
    log.commit()
    placed = log.append(Append("a", 0, ids(2))).numbered
    assert [(numbered.first, numbered.last) for numbered in placed] == [(1, 1)]


def test_conditions_are_checked_when_events_are_prepared() -> None:
    log = Log()
    log.append(Append("a", ANY, ids(1)))
    refused = log.append(Append("a", 4, b""), Append("b", ANY, ids(2)), by=ONE)
    assert isinstance(refused.error, WrongExpectedVersion)
    assert not log.state_machine.prepared_by(ONE)


def test_a_producer_can_prepare_again_before_its_last_marker_is_committed() -> None:
    log = Log()
    log.append(Append("a", ANY, ids(1)), by=ONE)
    log.mark(ONE, committed=True)
    log.append(Append("b", ANY, ids(2)), by=ONE)
    log.commit(1)
    prepared = log.state_machine.prepared_by(ONE)
    assert prepared is not None
    assert prepared.index == 3
    log.commit()
    assert (log.state_machine.is_held("a"), log.state_machine.is_held("b")) == (False, True)


def test_a_lost_leadership_forgets_uncommitted_events() -> None:
    log = Log()
    log.append(Append("a", ANY, ids(1)), by=ONE)
    log.state_machine.leadership_lost()
    log.frames.clear()
    assert log.append(Append("a", NO_STREAM, ids(2))).numbered


@pytest.mark.parametrize("seed", range(5))
def test_versions_have_no_gap_whatever_is_committed_or_aborted(seed: int) -> None:
    rng = random.Random(seed)
    log, number = Log(), 0
    want: dict[str, list[int]] = {"a": [], "b": [], "c": []}
    open_: dict[ProducerId, list[tuple[str, list[int]]]] = {}
    for _ in range(600):
        producer = rng.choice([ONE, TWO, None])
        if producer in open_:
            assert producer is not None
            committed = rng.random() < 0.5
            log.mark(producer, committed=committed)
            log.commit()
            for name, numbers in open_.pop(producer):
                want[name] += numbers if committed else []
        else:
            appends, mine = [], []
            for name in rng.sample(sorted(want), rng.randrange(1, 3)):
                numbers = list(range(number, number + rng.randrange(1, 3)))
                number += len(numbers)
                mine.append((name, numbers))
                appends.append(Append(name, len(want[name]) - 1, ids(*numbers)))
            held = {name for parts in open_.values() for name, _ in parts}
            decision = log.append(*appends, by=producer)
            if any(name in held for name, _ in mine):
                assert isinstance(decision.error, StreamHeld)
            elif producer is None:
                for name, numbers in mine:
                    want[name] += numbers
            else:
                open_[producer] = mine
        if rng.random() < 0.3:
            log.commit()
            log.state_machine = copy_of(log.state_machine)
    log.commit()
    for name, numbers in want.items():
        state = log.state_machine.stream(name)
        assert (-1 if state is None else state.version) == len(numbers) - 1
    follower = EventStateMachine()
    for index, frame in enumerate(log.frames, 1):
        apply(follower, index, *frame)
    assert list(follower.slices()) == list(log.state_machine.slices())
