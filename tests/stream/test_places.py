"""Steps find their own state after other steps are added, and never use that of another step."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.stream import Count, StreamProcessor, Sum, TopologyChanged
from aegis_cluster.testing import TopologyTestDriver

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.stream import Stream

MINUTE = timedelta(minutes=1)

RELEASED = {
    "00016100000002a16b": "9102",
    "000377800000000000ea6000000002a16b": "0b",
    "ffff7361766564": (
        "9502cd17708082a131d922636f756e7465643a2052756e6e696e67416767726567617465206f6620436f756e74"
        "a133d93873756d733a2057696e646f774167677265676174652074756d626c696e6720303a30313a3030206772"
        "6163652030206d73206f662053756dc0"
    ),
}
"""Release 0.1.0 stored this state of `counted_and_summed` after the values 5 and 6."""


def counted_and_summed(stream: Stream) -> None:
    stream.aggregate(Count(), name="counted").sink("counts")
    stream.window(MINUTE, grace=0).aggregate(Sum(), name="sums").sink("sums")


def begun(build: Callable[[Stream], object], state: dict[str, str] | None) -> TopologyTestDriver:
    """Return a driver that starts with this state, in hex."""
    app = StreamProcessor(None, "app")
    build(app.source("in"))
    driver = TopologyTestDriver(app)
    for key, value in (state or {}).items():
        driver._stores["in", 0].put(bytes.fromhex(key), bytes.fromhex(value))
    driver._ends["in", 0] = 10
    driver.crash()
    return driver


def state_of(build: Callable[[Stream], object], state: dict[str, str] | None) -> dict[str, str]:
    """Return the state after one more record."""
    driver = begun(build, state)
    driver.pipe("in", 7, key="k", timestamp=7)
    rows = driver._stores["in", 0].scan(b"", b"\xff" * 9)
    return {key.hex(): value.hex() for key, value in rows}


CHANGES: dict[str, Callable[[Stream], object]] = {
    "nothing": counted_and_summed,
    "a filter before": lambda s: counted_and_summed(s.filter(lambda _: True)),
    "two steps before": lambda s: counted_and_summed(s.map(int).peek(print)),
    "state before": lambda s: (s.aggregate(Count()).sink("n"), counted_and_summed(s)),
    "a table before": lambda s: counted_and_summed(s.to_table(name="t").changes),
    "another order": lambda s: (
        s.window(MINUTE, grace=0).aggregate(Sum(), name="sums").sink("sums"),
        s.aggregate(Count(), name="counted").sink("counts"),
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_state_of_the_first_release_is_found_by_the_names_of_steps(change: str) -> None:
    build = CHANGES[change]
    driver = begun(build, RELEASED)
    driver.pipe("in", 7, key="k", timestamp=7)
    assert driver.query("k", "counted") == {"counted": 3}
    assert driver.query("k", "sums") == {"sums": {0: 18}}
    driver.crash()
    driver.pipe("in", 8, key="k", timestamp=61)
    assert [m.payload for m in driver.read("counts")] == [3, 4]
    assert [m.payload for m in driver.read("sums")] == [18]


def test_state_is_found_again_after_each_of_several_changes() -> None:
    state: dict[str, str] | None = RELEASED
    for change in [*CHANGES.values(), counted_and_summed]:
        if change in (CHANGES["state before"], CHANGES["a table before"]):
            continue  # later changes would lack the steps that these add
        state = state_of(change, state)
    assert begun(counted_and_summed, state).query("k", "counted") == {"counted": 2 + 5}


def unnamed(*steps: Any) -> Callable[[Stream], object]:
    """Return a function that adds a count for each name; None gives it no name, 0 adds a filter."""

    def build(stream: Stream) -> None:
        for step in steps:
            if step == 0:
                stream = stream.filter(lambda _: True)
            else:
                stream.aggregate(Count(), name=step)

    return build


@pytest.mark.parametrize(
    ("before", "after", "why"),
    [
        ([None], [0, None], r"step 1 was 'aggregate-1: .*give it name='aggregate-1'"),
        ([None, None], [0, None, None], r"step 1 was 'aggregate-1"),
        ([None, None], [None, None, None], r"'aggregate-3: .* is new.*Give the new step a name="),
        ([None, None], [None], r"step 2 was 'aggregate-2"),
        (["a"], ["b"], r"step 1 was 'a: .* is 'none'.*name='a'"),
        (["a", None], [0, "a", None], r"step 2 was 'aggregate-2"),
    ],
)
def test_a_step_whose_state_is_ambiguous_is_refused(before: Any, after: Any, why: str) -> None:
    state = state_of(unnamed(*before), None)
    with pytest.raises(TopologyChanged, match=why):
        begun(unnamed(*after), state)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([None], [0, "aggregate-1"]),
        ([None], [None, "new"]),
        (["a"], [None, "a"]),
        ([None, None], [0, "aggregate-1", "aggregate-2"]),
        (["a", "b"], ["new", "b", "newer", "a"]),
    ],
)
def test_a_step_that_is_named_as_before_keeps_its_state(before: Any, after: Any) -> None:
    state = state_of(unnamed(*before), None)
    driver = begun(unnamed(*after), state)
    driver.pipe("in", 7, key="k", timestamp=7)
    found = driver.query("k")
    names = [name or f"aggregate-{number}" for number, name in enumerate(before, 1)]
    assert {name: found.pop(name) for name in names} == dict.fromkeys(names, 2)
    assert set(found.values()) <= {1}, "new steps must begin without state"
