"""What a process that only keeps views sets up for itself."""

from __future__ import annotations

import gc
import os
import sys

import pytest

from aegis_cluster.host import libraries
from aegis_cluster.host.system import optional
from aegis_cluster.limits import MIB


@pytest.mark.parametrize(
    ("variables", "expected"),
    [({}, [(-3, 32 * MIB), (-1, 64 * MIB)]), ({"MALLOC_TRIM_THRESHOLD_": "0"}, [])],
)
def test_the_allocator_keeps_large_buffers_unless_it_has_settings(variables, expected, monkeypatch):
    calls = []
    monkeypatch.setattr(optional, "c_function", {"mallopt": lambda *call: calls.append(call)}.get)
    monkeypatch.setattr(os, "environ", {**variables})
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    monkeypatch.setattr(gc, "set_threshold", lambda *_: None)
    libraries.prepare_for_views()
    assert calls == expected
