"""The sequencer alone keeps its promises, whatever comes late, expires or changes its leader."""

from __future__ import annotations

from collections import Counter

import pytest

from aegis_cluster.broker.events.sequencer import Sequencer
from aegis_cluster.errors import Throttled
from aegis_cluster.wire.event_frames import STAMP_AHEAD_MAX
from tests.broker.events.sequencers import SequencerSimulation
from tests.planted import fails, find

SEEDS = 1_000
STEPS = 60
CASES = {
    *(f"{a} waits for {b}" for a in ("append", "seal") for b in ("reservation", "append", "start")),
    *(f"append gets {error}" for error in ("NotLeader", "StreamHeld", "TransactionAborted")),
    "append in time",
    "append late, and open",
    "late for a seal alone",
    "late by nothing",
    "a seal is written",
    "seal answered",
    "seal of a deposed",
    "seal gets NotLeader",
}


@pytest.mark.slow
def test_no_stamp_is_written_out_of_order_or_after_its_seal():
    seen = Counter()
    for seed in range(SEEDS):
        print(f"SEED {seed}")  # noqa: T201 - shown by pytest when the seed fails
        seen += SequencerSimulation(seed).run(STEPS)
    assert {case for case, times in seen.items() if times >= 10} == CASES


@pytest.mark.parametrize("call", ["observe", "issue", "reserve", "seal"])
def test_a_stamp_that_would_leave_too_few_is_refused_and_changes_nothing(call):
    leader = SequencerSimulation(0).leader
    limit = STAMP_AHEAD_MAX + leader.now
    more = {"reserve": [10], "seal": [pytest.fail, pytest.fail]}.get(call, [])
    with pytest.raises(Throttled):
        getattr(leader.sequencer, call)(limit + 1, *more)
    assert leader.sequencer.issue(0) < STAMP_AHEAD_MAX
    assert leader.sequencer.issue(limit) > limit


def forgets_a_seal_that_needs_no_write(patch):
    right = Sequencer._seal

    def seal(self, *arguments):
        closed = self._closed
        right(self, *arguments)
        self._closed = max(closed, self._written)

    patch.setattr(Sequencer, "_seal", seal)


def answers_a_seal_before_the_commit(patch):
    right = Sequencer.written
    patch.setattr(Sequencer, "written", lambda self, stamp, index: right(self, stamp, 0))


def begins_at_the_last_written_stamp(patch):
    right = Sequencer.__init__

    def begin(self, *arguments):
        right(self, *arguments)
        self._closed = self._written

    patch.setattr(Sequencer, "__init__", begin)


@pytest.mark.mistakes
@pytest.mark.parametrize(
    "mistake",
    [
        forgets_a_seal_that_needs_no_write,
        answers_a_seal_before_the_commit,
        begins_at_the_last_written_stamp,
    ],
)
def test_a_planted_mistake_is_found(mistake):
    find(mistake, fails(lambda seed: SequencerSimulation(seed).run(STEPS)))
