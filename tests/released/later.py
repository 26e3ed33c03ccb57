"""Runs today's code as a later release, with another `aegis_cluster/versions.py`.

    python tests/released/later.py VERSIONS.PY FOLDER

It continues with the data of `program`, finalizes the engine, opens it again, and prints what
`test_later_releases.py` checks.
"""

from __future__ import annotations

import asyncio
import json
import sys
from importlib.util import spec_from_file_location
from pathlib import Path


class OtherVersions:
    def find_spec(self, name, *_):
        is_meant = name == "aegis_cluster.versions"
        return spec_from_file_location(name, sys.argv[1]) if is_meant else None


async def main(folder: Path) -> dict:
    from aegis_cluster import StreamingEngine, __version__
    from aegis_cluster.wire.hello import Hello, agree
    from aegis_cluster.wire.protocol import PROTOCOL_VERSION
    from tests.released import program

    await program.go_on(folder)
    async with StreamingEngine.open(folder / "engine") as engine:
        before = engine.cluster.metadata.release
        await engine.cluster.finalize("", engine.deadline(None))
    async with StreamingEngine.open(folder / "engine") as engine:
        await engine.publish("plain", "finalized")
        return {
            "program": __version__,
            "releases": [before, engine.cluster.metadata.release],
            "last": [record.payload for record in await program.read_all(engine, "plain")][70:],
            "first client": [
                PROTOCOL_VERSION,
                agree(Hello.from_fields([1, "client", "", 0, "", "", 0])),
            ],
        }


if __name__ == "__main__":
    sys.meta_path.insert(0, OtherVersions())
    json.dump(asyncio.run(main(Path(sys.argv[2]))), sys.stdout)
