"""An import never takes a broker's error for a list without groups."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.migration import newer_groups


class Failing:
    ids = (1,)

    def __init__(self, code):
        self.code = code

    async def speaks(self, *_):
        return True

    async def ask(self, *_):
        return SimpleNamespace(error_code=self.code, groups=[])


@pytest.mark.parametrize(
    ("code", "error", "words"),
    [
        (ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, SourceUnavailable, "the error 14"),
        (ErrorCode.GROUP_AUTHORIZATION_FAILED, SourceError, "may not describe the groups"),
    ],
)
def test_an_error_in_the_list_of_groups_is_raised(monkeypatch, code, error, words):
    monkeypatch.setattr(newer_groups, "brokers_at", lambda *_: nullcontext(Failing(code)))
    with pytest.raises(error, match=words):
        asyncio.run(newer_groups.read_newer_groups("127.0.0.1:9092", {}, []))
