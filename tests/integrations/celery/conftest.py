from __future__ import annotations

import pytest

from tests.places import place_for


@pytest.fixture
def place(request):
    yield from place_for(request, "simulated")
