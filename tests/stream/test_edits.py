"""Random topologies are edited between the parts of an input. The plan has to say what happens."""

from __future__ import annotations

import pytest

from aegis_cluster.stream.deployments import decisions
from aegis_cluster.stream.runtime import task
from aegis_cluster.stream.runtime.fill import BackfillTask
from tests.planted import assert_found, fails, replacing
from tests.stream.deploying import opened_shop
from tests.stream.edits import SOURCES, Trial

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]


class Editor:
    def __init__(self, trial):
        self.rng, self.names = trial.rng, trial.names

    def step(self):
        kinds = ["numbers"] * 4 + ["map", "table", "join", "x", "x", "y"]
        return self.rng.choice(kinds), next(self.names)

    def branch(self):
        steps = [self.step() for _ in range(self.rng.randint(1, 3))]
        return [[self.rng.choice(SOURCES)], steps, next(self.names)]

    def edit(self, program):
        rng = self.rng
        sources, steps, _ = branch = rng.choice(program)
        at = rng.randrange(len(steps)) if steps else 0
        match rng.choice(["add", "add", "branch", "remove", "reorder", "rename", "source", "cut"]):
            case "add":
                steps.insert(rng.randint(0, len(steps)), self.step())
            case "branch":
                program.insert(rng.randint(0, len(program)), self.branch())
            case "remove" if steps:
                del steps[at]
            case "reorder":
                rng.shuffle(rng.choice([program, steps]))
            case "rename" if steps:
                steps[at] = steps[at][0], next(self.names)
            case "source":
                sources[:] = SOURCES
            case "cut" if len(program) > 1:
                program.remove(branch)


def try_seed(directory, seed):
    with opened_shop(directory / str(seed), seed, partitions=1 + seed % 2) as shop:
        trial = Trial(shop, seed, resets=0.1)
        editor = Editor(trial)
        program = [editor.branch() for _ in range(trial.rng.randint(1, 2))]
        for _ in range(3):
            print(program)  # noqa: T201 - shown if the test fails
            trial.check(program)
            for _ in range(trial.rng.randint(1, 2)):
                editor.edit(program)


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(n, marks=pytest.mark.release) for n in range(3, 100))]
)
def test_an_edited_topology_does_what_its_plan_says(tmp_path, seed):
    try_seed(tmp_path, seed)


MISTAKES = {
    "a fill reaches kept steps": replacing(decisions, "_obstacle", lambda *_: None),
    "a moved step is kept": replacing(decisions, "mismatch", lambda *_: None),
    "a fill runs all steps": replacing(BackfillTask, "_wired", task.Task._wired),
}


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mistake", [*MISTAKES.values()], ids=[*MISTAKES])
def test_a_planted_mistake_is_found(tmp_path_factory, mistake):
    is_found = fails(lambda seed: try_seed(tmp_path_factory.mktemp("run"), seed))
    assert_found(mistake, is_found, seeds=range(40))
