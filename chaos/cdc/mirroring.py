"""A program that mirrors a feed into databases, as its users write them.

python -m chaos.cdc.mirroring CONFIG BOOTSTRAP TARGET…
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from aegis_cluster.cdc import CDCEngine, PostgresTarget, SQLiteTarget
from aegis_cluster.cdc.configuration import SQLITE, load_connector
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.host.orphans import die_with_parent


async def mirror(cdc: CDCEngine, address: str) -> None:
    """Mirror the feed until the process is killed or the target refuses a change."""
    path = address.removeprefix(SQLITE)
    target = PostgresTarget(address) if path == address else SQLiteTarget(path)
    async with cdc.apply_to(target) as running:
        await running.stopped()


async def main() -> None:
    """Run all mirrors in this process."""
    config = load_connector(Path(sys.argv[1]))
    async with (
        StreamingEngine.connect(sys.argv[2]) as engine,
        CDCEngine(engine, config.source, connector=False) as cdc,
        asyncio.TaskGroup() as mirrors,
    ):
        for address in sys.argv[3:]:
            mirrors.create_task(mirror(cdc, address))


if __name__ == "__main__":
    die_with_parent(os.getppid())
    asyncio.run(main())
