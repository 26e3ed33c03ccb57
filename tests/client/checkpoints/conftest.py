"""The fixture `directory`: an embedded engine whose closed directory is copied and put back."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from tests.places import Embedded, place_for


class Directory(Embedded):
    def __call__(self, work, *arguments, **options):
        return self.run_with_engine(lambda engine: work(engine, *arguments, **options))

    def copy(self):
        shutil.copytree(self.directory, self.directory.with_name("copy"))

    def put_back(self):
        shutil.rmtree(self.directory)
        shutil.copytree(self.directory.with_name("copy"), self.directory)


@pytest.fixture
def directory(tmp_path):
    return Directory(tmp_path / "data")


@pytest.fixture
def place(request):
    yield from place_for(request, "simulated")


async def until(is_true):
    while not await is_true():  # noqa: ASYNC110 - nothing announces it
        await asyncio.sleep(0.1)


async def expire(engine, topic):
    """Let retention remove all that a topic has."""

    async def is_empty():
        offsets = (await engine.offsets(topic)).values()
        return all(at.log_start == at.high_watermark for at in offsets)

    await engine.alter_topic(topic, retention="1s")
    await until(is_empty)
    await engine.alter_topic(topic, retention="7d")
