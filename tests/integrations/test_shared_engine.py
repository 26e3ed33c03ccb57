"""Each process has one shared engine for each address."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from aegis_cluster.integrations import shared_engine as module

if TYPE_CHECKING:
    import pytest


class Engine:
    """An engine that needs no cluster."""

    is_embedded = False

    @classmethod
    def connect(cls, _bootstrap: str) -> Engine:
        return cls()

    async def __aenter__(self) -> Engine:
        return self

    async def close(self) -> None:
        pass


def test_a_forked_process_has_its_own_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    """The workers of a web server may be forked after the application was created."""

    async def answer() -> int:
        return 42

    def opened() -> Any:
        return module.shared_engine("tcp://127.0.0.1:1", "")

    monkeypatch.setattr(module, "StreamingEngine", Engine)
    parents = opened()
    assert opened() is parents
    parents.release()
    with monkeypatch.context() as forked:
        pid = os.getpid()
        forked.setattr(os, "getpid", lambda: pid + 1)
        engine = opened()
        assert engine.run(answer()) == 42
        parents.release()
        assert opened() is engine
        engine.release()
        engine.release()
    parents.close()
