"""The position of a group never passes an unhandled message."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from aegis_cluster.client.read.progress import HandledOffsets


def test_the_position_moves_over_consecutive_handled_messages() -> None:
    handled = HandledOffsets(5)
    for offset in (5, 6, 7):
        handled.handed_out(offset)
    handled.handled(6)
    assert handled.position == 5
    handled.handled(5)
    assert handled.position == 7
    handled.handled(7)
    assert handled.position == 8
    assert handled.is_idle


def test_a_transaction_handles_all_before_its_position() -> None:
    handled = HandledOffsets(0)
    for offset in range(5):
        handled.handed_out(offset)
    handled.all_before(3)
    assert (handled.position, handled.is_idle) == (3, False)
    handled.all_before(8)
    assert (handled.position, handled.is_idle) == (8, True)


def test_the_position_passes_messages_that_a_filter_leaves_out() -> None:
    handled = HandledOffsets(0)
    handled.passed(0)
    assert handled.position == 1
    handled.handed_out(1)
    handled.passed(2)
    assert handled.position == 1
    handled.handled(1)
    assert handled.position == 3


def test_a_returned_message_is_unhandled_until_it_is_delivered_again() -> None:
    handled = HandledOffsets(0)
    for offset in range(4):
        handled.handed_out(offset)
    handled.given_back(2)
    handled.all_handled()
    assert (handled.position, handled.end, handled.is_idle) == (2, 2, True)
    handled.handed_out(2)
    assert (handled.position, handled.end, handled.is_idle) == (2, 4, False)
    handled.all_handled()
    assert (handled.position, handled.end, handled.is_idle) == (4, 4, True)


@given(st.lists(st.tuples(st.sampled_from(["out", "handled", "again"]), st.integers(0, 30))))
def test_the_position_is_the_lowest_unhandled_offset(steps: list[tuple[str, int]]) -> None:
    handled, end, unhandled = HandledOffsets(0), 0, set[int]()
    for what, number in steps:
        if what == "out":
            handled.handed_out(end)
            unhandled.add(end)
            end += 1
        elif what == "handled":
            handled.handled(number)
            unhandled.discard(number)
        elif number < end:
            handled.handed_out(number)  # delivered again after a nack
        assert handled.position == min(unhandled, default=end)
        assert handled.is_idle == (not unhandled)


def test_whole_batches_are_handled_apart_from_single_messages() -> None:
    handled = HandledOffsets(0)
    handled.many_out([0, 1, 2])
    handled.handed_out(3)
    handled.many_out([4, 5])
    handled.batches_handled()
    assert (handled.position, handled.is_idle) == (3, False)
    handled.handled(3)
    assert (handled.position, handled.is_idle) == (6, True)


def test_a_batch_that_is_delivered_again_is_handled_with_the_others() -> None:
    handled = HandledOffsets(0)
    for offset in range(4):
        handled.handed_out(offset)
    for offset in (1, 2):
        handled.given_back(offset)
    handled.many_out([1, 2])
    handled.batches_handled()
    assert handled.position == 0
    handled.handled(0)
    assert handled.position == 3
