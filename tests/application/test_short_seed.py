"""The whole application, on one node, through a kill of all its programs."""

from __future__ import annotations

import pytest

from chaos.application.run import Plan, run


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("quiet")
def test_every_result_is_right_after_a_kill():
    assert run(Plan(0, ("kill",))).findings == []
