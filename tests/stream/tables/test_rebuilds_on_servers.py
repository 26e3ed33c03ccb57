"""Generated pipelines over real databases, through a deployment, a reset and expiry."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from chaos.tables.trial import CONFIG, Trial
from tests.stream.tables.test_servers import MARIADB, MYSQL, POSTGRES, source  # noqa: F401

pytestmark = [pytest.mark.release, pytest.mark.timeout(900), pytest.mark.usefixtures("quiet")]


@pytest.mark.parametrize("source", [POSTGRES, MARIADB, MYSQL], indirect=True)
def test_every_commit_is_an_answer_of_the_old_or_the_new_program(source, tmp_path):  # noqa: F811
    async def follow(trial):
        async with StreamingEngine.open(tmp_path / "log", config=CONFIG) as engine:
            await trial.prepare(engine)
            async with trial.cdc(engine) as cdc:
                for change in ("", "deploy", "expire", "expire, reset and deploy"):
                    await trial.write_some(5)
                    trial.revision += "deploy" in change
                    if "expire" in change:
                        await cdc._is_idle({})
                        await trial.expire(engine)
                    if "reset" in change:
                        await trial.reset(engine)
                    async with await trial.app.start(engine):
                        await trial.write_some(10)
                        await trial.await_equal(engine)

    asyncio.run(follow(Trial(source, 8, tmp_path)))
