"""One embedded engine for all tests of a file, and a topic of its own for each test."""

import re

import pytest

from aegis_cluster import sync


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    with sync.StreamingEngine.open(
        tmp_path_factory.mktemp("engine"), durability="memory"
    ) as opened:
        yield opened


@pytest.fixture
def topic(request):
    return re.sub(r"\W", "_", request.node.name)[-60:]
