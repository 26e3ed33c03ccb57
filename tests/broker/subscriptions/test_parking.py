"""Parked messages are listed page by page."""

from __future__ import annotations

from itertools import islice
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from aegis_cluster.broker.subscriptions.parking import Parked, ParkedByOffset

ONE = Parked(1, "why", 0, None)
STEPS = st.lists(st.tuples(st.sampled_from(["park", "park", "replay", "read"]), st.integers(0, 20)))


@given(STEPS)
def test_pages_equal_those_of_a_sorted_dictionary(steps: list[tuple[str, int]]) -> None:
    parking, twin = ParkedByOffset(), dict[int, Parked]()
    for what, offset in steps:
        if what == "park":
            parking[offset] = twin[offset] = ONE
        elif what == "replay":
            assert parking.pop(offset, None) == twin.pop(offset, None)
        else:
            assert list(parking.after(offset)) == [(o, ONE) for o in sorted(twin) if o > offset]
    assert parking == twin == parking.copy()
    assert list(parking.copy().after(-1)) == sorted(twin.items())


def test_reading_a_page_does_not_scan_all_parked_messages() -> None:
    looked: list[int] = []

    class Watched(ParkedByOffset):
        def get(self, offset: int, default: Any = None) -> Any:
            looked.append(offset)
            return super().get(offset, default)

    parking = Watched()
    for offset in range(10_000):
        parking[offset] = ONE
    for offset in range(0, 4_000, 2):
        parking.pop(offset)
    page = list(islice(parking.after(3_990), 20))
    assert [offset for offset, _ in page[:6]] == [3_991, 3_993, 3_995, 3_997, 3_999, 4_000]
    assert len(looked) < 30
