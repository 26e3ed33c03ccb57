"""A process of clients of one release: `python -m chaos.rolling.client '{…}'`.

It understands the same lines as `chaos.processes.client`, and prints the same.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
from pathlib import Path
from typing import Any

import aegis_cluster
from aegis_cluster.host.orphans import die_with_parent
from chaos.processes.banking import audit, handle_orders, notify
from chaos.processes.recording import Recorder
from chaos.processes.sharing import share
from chaos.processes.workloads import (
    Client,
    dequeue,
    enqueue,
    guarded,
    listen,
    report_writes,
    watch,
)
from chaos.rolling.workloads import PREFIX, compete, count, race, write_steadily

ORDERS_MAX = 50
"""The limit for orders in one transaction, so high that two workers can keep up with all
writers."""


async def run(options: dict[str, Any], recorder: Recorder, notes: Recorder) -> None:
    """Run all workloads until `finish` is received."""
    client = Client(
        name=options["name"],
        bootstrap=options["bootstrap"],
        partitions=options["partitions"],
        recorder=recorder,
        rng=random.Random(options["seed"]),
    )
    pause_s: float = options["pause_s"]
    loop = asyncio.get_running_loop()
    aside = [loop.create_task(listen(client)), loop.create_task(report_writes(client))]
    readers = [
        dequeue(client, float("inf")),
        watch(client),
        share(client),
        handle_orders(client, options["party"], ORDERS_MAX),
        audit(client),
        compete(client, notes),
        count(client, Path(options["directory"]) / f"state-{client.name}"),
    ]
    writers = [
        *(write_steadily(client, notes, n, pause_s) for n in range(client.partitions)),
        enqueue(client, pause_s),
        notify(client, pause_s),
        race(client, notes, pause_s),
    ]
    async with asyncio.TaskGroup() as tasks:
        for reader in readers:
            tasks.create_task(guarded(client, reader))
        async with asyncio.TaskGroup() as writing:
            for writer in writers:
                writing.create_task(guarded(client, writer))
        print("stopped", flush=True)
    for task in aside:
        task.cancel()


def main() -> int:
    """Run one group of clients."""
    options = json.loads(sys.argv[1])
    die_with_parent(options["parent"])
    source = Path(aegis_cluster.__file__).parents[1]
    if source != Path(options["source"]):
        print(f"this is the program in {source}, not that in {options['source']}", file=sys.stderr)
        return 1
    directory = Path(options["directory"])
    recorder = Recorder(directory, options["name"])
    notes = Recorder(directory, options["name"], PREFIX)
    asyncio.run(run(options, recorder, notes))
    recorder.close()
    notes.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
