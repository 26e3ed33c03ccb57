"""A query for state also asks the tasks of its own process, for as long as it waits."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from aegis_cluster.client.connection.delays import QuotaDelays
from aegis_cluster.errors import Misuse, RequestTimeout
from aegis_cluster.stream.stores import state_queries
from aegis_cluster.stream.stores.state_queries import Answer, QueryRouter, StateQuery
from aegis_cluster.wire.values import pack, unpack
from tests.places import run_simulated

QUERY = StateQuery("key", ["k"], None)
NOTHING = Answer([], {})
MINE = Answer(["in/0"], {"n": 1})
THEIRS = Answer(["in/1"], {"n": 2})


class ScriptedAnswers:
    """The tasks of this process give the next of `answers` each time, and then always the last."""

    def __init__(self, *answers: Any, other: Answer = NOTHING) -> None:
        self._answers = list(answers)
        self._other = other
        engine: Any = SimpleNamespace(
            publish=self._publish, cluster=SimpleNamespace(delays=QuotaDelays())
        )
        self.router = QueryRouter(engine, "questions", "me", self._answer)

    def _answer(self, _: StateQuery) -> Answer:
        found = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if isinstance(found, Exception):
            raise found
        answer: Answer = found
        return answer

    async def _publish(self, _: str, message: Any) -> None:
        _, number, _, _ = unpack(message.payload)
        if self._other.tasks:
            chunk = state_queries._AnswerChunk("other", 0, 1, pack(list(self._other)))
            self.router._open[number].put_nowait(chunk)

    def ask(self, *tasks: str, timeout_s: float = 20.0, listens: bool = True) -> list[Any]:
        async def work() -> list[Any]:
            if listens:
                self.router.listens.set()
            return await self.router.ask(QUERY, lambda: {*tasks}, timeout_s)

        return run_simulated(work())


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_queries, "REPEAT_S", 0.001)


@pytest.mark.parametrize("listens", [True, False])
def test_a_query_finds_a_task_that_moves_here_while_it_waits(listens: bool) -> None:
    assert ScriptedAnswers(NOTHING, NOTHING, MINE).ask("in/0", listens=listens) == [{"n": 1}]


def test_a_query_keeps_the_answers_of_other_workers_while_it_waits() -> None:
    assert ScriptedAnswers(NOTHING, NOTHING, MINE, other=THEIRS).ask("in/0", "in/1") == [
        {"n": 1},
        {"n": 2},
    ]


def test_a_query_fails_when_its_processor_stops() -> None:
    with pytest.raises(Misuse, match="has stopped"):
        ScriptedAnswers(NOTHING, Misuse("This processor has stopped.")).ask("in/0")


def test_a_query_that_times_out_names_the_missing_tasks() -> None:
    with pytest.raises(RequestTimeout, match=r"from in/0\. Ask"):
        ScriptedAnswers(NOTHING, other=THEIRS).ask("in/0", "in/1", timeout_s=0.05)
