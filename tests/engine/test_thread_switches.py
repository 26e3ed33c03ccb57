"""Python switches threads sooner during a blocking call, and as before afterwards."""

import asyncio
import os
import sys
import threading

import pytest

from aegis_cluster.client.portal import Portal, result_of
from aegis_cluster.host import thread_switches

DEFAULT = 0.005


@pytest.fixture
def portal(monkeypatch):
    monkeypatch.setattr("aegis_cluster.client.portal._QUICK_CALL_S", 60)
    portal = Portal()
    yield portal
    portal.close()
    sys.setswitchinterval(DEFAULT)


def test_the_interval_is_short_only_during_a_call(portal):
    assert portal.run(result_of(sys.getswitchinterval)) < DEFAULT / 10
    assert sys.getswitchinterval() == DEFAULT


@pytest.mark.parametrize("error", [ValueError, TimeoutError])
def test_a_call_that_fails_restores_the_interval(portal, error):
    async def fail():
        raise error("no")

    with pytest.raises(error, match="no"):
        portal.run(fail())
    assert sys.getswitchinterval() == DEFAULT


def test_a_long_wait_restores_the_interval_before_its_end(portal, monkeypatch):
    async def interval_after_restoring():
        await asyncio.to_thread(restored.wait, 15)
        return sys.getswitchinterval()

    restored, restore = threading.Event(), thread_switches.restore
    monkeypatch.setattr(thread_switches, "restore", lambda: (restore(), restored.set()))
    monkeypatch.setattr("aegis_cluster.client.portal._QUICK_CALL_S", 0.001)
    assert portal.run(interval_after_restoring()) == DEFAULT


def test_the_programs_own_interval_stays(portal):
    sys.setswitchinterval(0.5)
    assert portal.run(result_of(sys.getswitchinterval)) == 0.5
    portal.run(result_of(lambda: sys.setswitchinterval(0.25)))
    assert sys.getswitchinterval() == 0.25


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_process_that_is_forked_during_a_call_has_the_usual_interval():
    thread_switches.shorten()
    if (child := os.fork()) == 0:
        os._exit(sys.getswitchinterval() != DEFAULT)
    thread_switches.restore()
    assert os.waitpid(child, 0)[1] == 0
