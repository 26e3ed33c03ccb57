"""Views start although clocks differ or an address is taken."""

from __future__ import annotations

from unittest import mock

import pytest
import zmq
from pysyncobj import syncobj

from tests.cluster.view.harness import TIME, Views

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize("apart_s", [60, -60])
def test_clocks_that_drift_apart_do_not_prevent_an_election(apart_s: float) -> None:
    """NTP does not adjust the clock that the library uses for its time-outs, so it drifts from
    Python's monotonic clock by seconds a day."""
    views = Views(3)
    try:
        with mock.patch.object(syncobj, "monotonicTime") as library_time:
            library_time.side_effect = lambda: TIME.monotonic() - apart_s
            views.until(views.leader, "a leader")
    finally:
        views.close()


def test_an_address_in_use_is_reported_and_tried_again() -> None:
    views = Views(1)
    try:
        with zmq.Context() as context, context.socket(zmq.ROUTER) as holder:
            holder.bind(views.voters[1])
            views.until(lambda: views.logged, "it is told")
            assert views.voters[1] in views.logged[0]
            assert "cannot be bound" in views.views[1].problem
        views.until(views.is_whole, "it is tried again")
    finally:
        views.close()
