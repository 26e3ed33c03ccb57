"""The release of the embedded engine in an unpacked folder."""

import asyncio

from aegis_cluster import StreamingEngine
from aegis_cluster.node.directory.identity import read_identity
from aegis_cluster.storage.files.disk import RealDisk


def release_of(folder) -> int:
    return read_identity(RealDisk(), str(folder / "engine")).release


def finalize(folder) -> None:
    async def ask() -> None:
        async with StreamingEngine.open(folder / "engine") as engine:
            await engine.cluster.finalize("", engine.deadline(None))

    asyncio.run(ask())
