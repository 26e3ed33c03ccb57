"""Two edits in one deployment give the state and the results of a plain computation.

All pairs of edits of some small programs are tried in memory, and pairs of the main kinds also on a
simulated node.
"""

from __future__ import annotations

from copy import deepcopy
from itertools import combinations

import pytest
from msgspec import structs

from aegis_cluster.stream.deployments import migration, plan
from tests.planted import assert_found, fails, shared
from tests.stream.deploying import opened_shop
from tests.stream.edits import SOURCES, Trial
from tests.stream.memory_shop import MemoryShop

pytestmark = pytest.mark.usefixtures("quiet")

PROGRAMS = {
    "two sources": [
        [["orders"], [("numbers", "a"), ("numbers", "a2")], "out-a"],
        [["more"], [("numbers", "b")], "out-b"],
    ],
    "a repartition": [[["orders"], [("numbers", "a"), ("x", ""), ("numbers", "b")], "out-a"]],
    "a join": [[["orders"], [("join", "a"), ("table", "b")], "out-a"], [["more"], [], "out-b"]],
}
NEW_STEPS = ("numbers", "side", "join", "y")
NEW_BRANCHES = ([("table", "")], [("x", ""), ("numbers", "")])


def edited(program, name):
    """Yield the program after each edit. name: of the step or sink that the edit adds."""
    for number, branch in enumerate(program):
        for changed in edited_branch(*branch, name):
            yield [*program[:number], changed, *program[number + 1 :]]
        if len(program) > 1:
            yield [*program[:number], *program[number + 1 :]]
    for source in SOURCES:
        for steps in NEW_BRANCHES:
            yield [[[source], [(kind, name) for kind, _ in steps], f"out-{name}"], *program]
    yield program[::-1]


def edited_branch(sources, steps, sink, name):
    for at in range(len(steps) + 1):
        for kind in NEW_STEPS:
            yield [sources, [*steps[:at], (kind, name), *steps[at:]], sink]
    for at, (kind, _) in enumerate(steps):
        yield [sources, [*steps[:at], *steps[at + 1 :]], sink]
        yield [sources, [*steps[:at], (kind, name), *steps[at + 1 :]], sink]
    yield [sources, steps[::-1], sink]
    yield [sources, steps, f"out-{name}"]
    yield [[*SOURCES], steps, sink]


def after_two_edits(program):
    """Return each result once, whichever of the two edits came first."""
    found = {}
    for once in edited(program, "new-1"):
        for twice in edited(once, "new-2"):
            found.setdefault(str(with_own_names(twice)).replace("new-2", "new-1"), twice)
    return [*found.values()]


def with_own_names(program):
    """A `key_by` has no name in a program, so its place in the lists must not look like one."""
    return [
        [[*sources], [(kind, "" if kind in "xy" else name) for kind, name in steps], sink]
        for sources, steps, sink in program
    ]


def try_programs(shop, *programs):
    trial = Trial(shop, seed=0)
    for program in programs:
        try:
            trial.check(with_own_names(program))
        except AssertionError as error:
            error.add_note(f"at {program} of {programs}")
            raise


@shared
def try_all_pairs(name):
    for program in after_two_edits(PROGRAMS[name]):
        try_programs(MemoryShop(), PROGRAMS[name], program)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_all_pairs_of_edits(name):
    try_all_pairs(name)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_an_edit_is_taken_back_and_made_again(name):
    """A name that comes back must not find the state that it had before."""
    first = PROGRAMS[name]
    for program in edited(first, "new"):
        try_programs(MemoryShop(), first, program, first, program)


# ---- on a node, which also decides the facts, stores the deployment and commits the fills

EDITS = {
    "add to one source": lambda a, b, more: a[1].insert(0, ("table", "c")),
    "add to the other": lambda a, b, more: b[1].append(("numbers", "d")),
    "rename": lambda a, b, more: a[1].__setitem__(-1, ("numbers", "e")),
    "repartition": lambda a, b, more: b[1].insert(0, ("x", "")),
    "branch": lambda a, b, more: more.append([["more"], [("y", ""), ("numbers", "f")], "out-f"]),
    "source": lambda a, b, more: a[0].append("more"),
    "join": lambda a, b, more: b[1].append(("join", "g")),
}


@pytest.mark.simulation
@pytest.mark.parametrize("pair", [*combinations(EDITS, 2)], ids=", ".join)
def test_pairs_of_edits_on_a_node(tmp_path, pair):
    first, more = PROGRAMS["two sources"], []
    branches = deepcopy(first)
    for name in pair:
        EDITS[name](*branches, more)
    with opened_shop(tmp_path, partitions=2) as shop:
        try_programs(shop, first, more + branches)


# ---- planted mistakes


def fills_only_the_sources_of_the_last_new_step(patch):
    right = plan._fill

    def fill(diff, decisions):
        topics = [(), *(decision.fill.topics for decision in decisions if decision.fill.topics)]
        return structs.replace(right(diff, decisions), topics=topics[-1])

    patch.setattr(plan, "_fill", fill)


def deletes_the_next_step_with_a_dropped_one(patch):
    right = migration.delete_steps
    patch.setattr(
        migration, "delete_steps", lambda state, some: right(state, range(some[0], some.stop + 1))
    )


@pytest.mark.mistakes
@pytest.mark.parametrize(
    "mistake",
    [fills_only_the_sources_of_the_last_new_step, deletes_the_next_step_with_a_dropped_one],
)
def test_a_planted_mistake_is_found(mistake):
    assert_found(mistake, fails(lambda: try_all_pairs("two sources")))
