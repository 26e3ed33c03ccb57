"""Today's program continues with the tasks that `typed_tasks` has stored."""

import json
from datetime import date
from decimal import Decimal

import pytest

from aegis_cluster.sync import Background, StreamingEngine
from tests.integration.golden import unpack
from tests.released import every
from tests.released.dates import SOON, booted_at
from tests.released.embedded import finalize
from tests.released.typed_tasks import Invoice, declare
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def go_on(folder):
    ids = json.loads((folder / "ids.json").read_text())
    tasks, bill, ship = declare(is_mended=True)
    with StreamingEngine.open(folder / "engine") as engine, Background(engine, tasks):
        queue = engine.persistent_subscription(tasks.topic, tasks.name)
        assert (queue.describe().paused, queue.describe().config.limit) == (True, 3)
        failed = engine.task(ids["failed"])
        assert "no carrier" in failed.status().error
        assert failed.retry()
        queue.resume()

        def result(function, name):
            return function.handle_blocking(ids[name]).result(WAIT_MAX_S)

        assert result(bill, "finished") == Invoice(Decimal("1.50"), date(2027, 1, 31), "first")
        assert result(bill, "waiting") == Invoice(Decimal("2.50"), date(2027, 2, 28), "thanks")
        shipped = [result(ship, name) for name in ("failed", "model", "delayed")]
        assert shipped == ["Arica, Chile", "Lima, Peru", "Talca, Chile"]


@every("typed-tasks.tar.gz")
@pytest.mark.parametrize("is_finalized", [False, True], ids=["as stored", "finalized"])
def test_typed_tasks_continue(file, tmp_path, is_finalized):
    unpack(file, tmp_path / "stored")
    with booted_at(SOON):
        if is_finalized:
            finalize(tmp_path / "stored")
        go_on(tmp_path / "stored")
