"""0.7's data from an older Python, whose fingerprints cannot show that the code is the same."""

from __future__ import annotations

import asyncio
import re
from ast import literal_eval
from functools import partial

import pytest

from aegis_cluster.errors import TopologyChanged
from tests.integration.golden import unpack
from tests.released import FOLDER, program
from tests.released.dates import SOON, booted_at

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture
def folder(tmp_path):
    unpack(FOLDER / "0.7.0" / "python-3.11" / "data.tar.gz", tmp_path / "data")
    return tmp_path / "data"


def test_a_processor_is_refused_and_continues_with_the_printed_exemption(folder, monkeypatch):
    async def start():
        async with program.engine_of(folder, "") as engine:
            await program.processor(engine, folder).start()

    with booted_at(SOON):
        with pytest.raises(TopologyChanged, match="or under another Python") as refusal:
            asyncio.run(start())
        keep = literal_eval(re.search(r"keep=(\{.*?\})", str(refusal.value))[1])
        monkeypatch.setattr(program, "StreamProcessor", partial(program.StreamProcessor, keep=keep))
        asyncio.run(program.go_on(folder))
