"""Imports from Kafka under faults, and mistakes that their checker must find."""

import pytest

from aegis_cluster.broker.records import importing
from aegis_cluster.testing.report import Verdict
from chaos import imports
from tests.planted import find, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

run = shared(imports.run_seed)


@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(3))
def test_two_imports_copy_each_record_to_its_offset(seed):
    report = run(seed)
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts["records"] > 100


def leaders_append_batches_of_earlier_offsets(patch):
    patch.setattr(importing, "continues", lambda header, end: header.base_offset <= end)


@pytest.mark.mistakes
def test_a_planted_mistake_is_found():
    def is_found(seed):
        return any("has stopped" in p or "differs" in p for p in run(seed).problems)

    find(leaders_append_batches_of_earlier_offsets, is_found)
