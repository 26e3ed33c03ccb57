"""Every request declares what it needs, and is refused or served as it declares."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from aegis_cluster.kafka.admin.config_values import AFTER_MS, BEFORE_MS, CONFIGS
from aegis_cluster.kafka.connection import BEFORE_LOGIN
from aegis_cluster.kafka.handlers import HANDLERS
from aegis_cluster.kafka.messages.cluster import DescribeClusterRequest
from aegis_cluster.kafka.messages.records import ProduceRequest
from aegis_cluster.kafka.security.permissions import REQUIRED_PERMISSIONS
from chaos.kafka.rights.samples import SAMPLES
from chaos.kafka.rights.table import faults, play
from tests.kafka.recorded.answers import STALE, oldest_and_newest, recorded


def test_every_request_declares_what_it_needs():
    assert set(REQUIRED_PERMISSIONS) == {*HANDLERS, ProduceRequest}
    free = {request for request, needs in REQUIRED_PERMISSIONS.items() if not needs.operations}
    assert free == {*BEFORE_LOGIN, DescribeClusterRequest}


def test_the_table_has_everything_that_is_declared():
    declared = {
        (request, kind)
        for request, needs in REQUIRED_PERMISSIONS.items()
        for kind in needs.operations
    }
    assert {(sample.request, kind) for sample in SAMPLES for kind in sample.kinds} == declared


@pytest.mark.simulation
def test_each_request_is_refused_or_served_as_it_declares_and_as_in_kafka(guarded, monkeypatch):
    monkeypatch.setitem(CONFIGS, AFTER_MS, CONFIGS[BEFORE_MS])  # the samples have today's time
    rows = list(play(guarded.bootstrap_servers, guarded.wire, oldest_and_newest))
    assert [f"{row}: {row.response}" for row in rows if not row.is_as_declared] == []
    assert len(rows) > 3 * len(SAMPLES)
    names, answers = zip(*recorded("rights"), strict=True)
    assert tuple(map(str, rows)) == names, STALE
    differences = list(faults(rows, [SimpleNamespace(answer=answer) for answer in answers]))
    assert not differences, "\n".join(differences)
