"""The endurance run tells growth from a cache that fills, and its programs work."""

import pytest

from chaos.age.endurance import SAMPLES, Usage, growing, run
from chaos.age.programs import PROGRAMS


def test_steady_growth_is_found_and_a_cache_that_fills_is_not():
    filling = [Usage(50 + min(at, 15), 8 + at % 2, 30 + at % 4) for at in range(SAMPLES)]
    leaking = [Usage(50 + at / 4, 8 + at // 10, 30 + at // 2) for at in range(SAMPLES)]
    assert growing(filling) == []
    assert growing(leaking) == ["megabytes", "threads", "files"]


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_all_programs_and_nodes_are_sampled():
    names = [name.split()[0] for name in run(minutes=1)]
    assert {program.__name__ for program in PROGRAMS} < {*names}
    assert names.count("node.shard_main") == 3
