"""An application of 0.7 is upgraded, and its work is neither lost nor repeated."""

import json
import shutil
from datetime import timedelta

import pytest

from aegis_cluster.sync import Background, StreamingEngine
from chaos.rolling.programs import released
from tests.released import mailer, record
from tests.released.dates import SOON, STORED, booted_at
from tests.released.embedded import finalize
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(400)]

QUEUES = {"mails": "senders", "calls": "senders", "reports": "workers"}


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("mailer")
    record.run(released("0.7.0"), "tests.released.mailer", folder)
    return folder


@pytest.fixture(params=["as stored", "finalized"])
def folder(request, stored, tmp_path):
    copy = shutil.copytree(stored, tmp_path / "stored")
    if request.param == "finalized":
        with booted_at(SOON):
            finalize(copy)
    return copy


def test_waiting_and_failed_work_outlasts_the_upgrade_and_the_retention(folder):
    before = json.loads((folder / "stored.json").read_text())
    done = before["done"]
    _, parts = mailer.declare(done, is_mended=True)
    later = STORED + timedelta(weeks=5)
    with booted_at(later), StreamingEngine.open(folder / "engine") as engine:
        wait_until(lambda: engine.offsets("orders")[0].log_start == 2, "retention has run")
        with Background(engine, *parts):
            for topic, name in QUEUES.items():
                assert engine.persistent_subscription(topic, name).replay_parked() == 1
            for name, task_id in before["ids"]:
                if name != "finished":
                    assert engine.task(task_id).result(WAIT_MAX_S) == name
            wait_until(lambda: len(done) >= 9, "all work is done")
    names = "failed", "finished", "waiting"
    assert sorted(done) == [[topic, name] for topic in sorted(QUEUES) for name in names]


def test_a_group_reads_no_old_message(folder):
    with (
        booted_at(SOON),
        StreamingEngine.open(folder / "engine") as engine,
        engine.subscribe("orders", group="packing") as orders,
    ):
        assert next(orders).payload == "unread"
