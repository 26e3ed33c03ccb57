"""`--reload` follows the application's files, and no installed or hidden ones."""

import asyncio
from itertools import count

import pytest

from aegis_cluster.cli.runner.reload import Sources


@pytest.mark.slow
@pytest.mark.parametrize("wanted", ["app/shop/tasks.py", "app/views.sql", "elsewhere/shop.toml"])
def test_only_sources_and_named_files_count(tmp_path, wanted):
    root = tmp_path / "app"
    ignored = ["app/.venv/a.py", "app/env/site-packages/a.py", "app/a.txt", "elsewhere/a.py"]
    files = [tmp_path / name for name in (*ignored, wanted)]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)

    async def first_change():
        seen = []
        sources = Sources(root, [root / "views.sql", tmp_path / "elsewhere/shop.toml"])
        watching = asyncio.create_task(sources.watch(seen.append))
        for version in count():  # nothing tells when the watch has begun
            for file in files:
                file.write_text(str(version))
            await asyncio.wait([watching], timeout=0.2)
            if seen or watching.done():
                watching.cancel()
                return seen

    assert {root / name for name in asyncio.run(first_change())} == {tmp_path / wanted}


def test_no_file_is_watched_twice(tmp_path, monkeypatch):
    watched = []

    async def no_changes(folder, **_):
        watched.append(folder)
        for change in ():
            yield change

    monkeypatch.setattr("aegis_cluster.cli.runner.reload.awatch", no_changes)
    root = tmp_path / "app"
    (root / "sql").mkdir(parents=True)
    asyncio.run(Sources(root, [root / "sql/views.sql", tmp_path / "shop.toml"]).watch(print))
    assert watched == [root, tmp_path]
