"""Typed tasks that are finished, failed, waiting and delayed, in a paused queue with a limit.

`python -m tests.released.typed_tasks FOLDER` stores them at the date `STORED`;
`test_typed_tasks.py` continues.
"""

import json
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path

from pydantic import BaseModel

from aegis_cluster import TaskQueue
from aegis_cluster.sync import Background, StreamingEngine
from tests.released.dates import STORED, booted_at
from tests.waiting import WAIT_MAX_S, wait_until


@dataclass
class Invoice:
    total: Decimal
    due: date
    note: str


class Address(BaseModel):
    city: str
    country: str = "Chile"


def declare(*, is_mended: bool):
    tasks = TaskQueue("billing", limit=3)

    @tasks.task
    def bill(total: Decimal, due: date, note: str = "thanks") -> Invoice:
        return Invoice(total, due, note)

    @tasks.task(max_deliveries=1)
    def ship(address: Address) -> str:
        if not is_mended:
            raise LookupError("no carrier")
        return f"{address.city}, {address.country}"

    return tasks, bill, ship


def store(folder: Path) -> None:
    tasks, bill, ship = declare(is_mended=False)
    with StreamingEngine.open(folder / "engine") as engine:
        with Background(engine, tasks):
            handles = {
                "finished": bill.enqueue_blocking(Decimal("1.50"), date(2027, 1, 31), "first"),
                "failed": ship.enqueue_blocking(Address(city="Arica")),
            }
            handles["finished"].result(WAIT_MAX_S)
            wait_until(lambda: handles["failed"].status().state == "failed", "the task has failed")
            engine.persistent_subscription(tasks.topic, tasks.name).pause()
            handles["waiting"] = bill.enqueue_blocking(Decimal("2.50"), due=date(2027, 2, 28))
            handles["model"] = ship.enqueue_blocking(Address(city="Lima", country="Peru"))
            handles["delayed"] = ship.using(delay="1h").enqueue_blocking(Address(city="Talca"))
        (folder / "ids.json").write_text(json.dumps({name: h.id for name, h in handles.items()}))


if __name__ == "__main__":
    with booted_at(STORED):
        store(Path(sys.argv[1]))
