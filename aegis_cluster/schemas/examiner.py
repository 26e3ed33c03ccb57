"""Parses and compares schemas for the registry's requests, without blocking the event loop.

The idea: a decision is a plain function, and cannot wait. If an answer is not known yet, it ends
with `_Unanswered`; the answer is worked out elsewhere, and the decision is made again. So nobody
holds the permission to write while a schema is parsed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from aegis_cluster.schemas.jobs import Answer, RunSchemaJobs, SchemaJob

T = TypeVar("T")

CACHED_CHARS_MAX: Final = 32 * 1024 * 1024
_ENTRY_CHARS: Final = 1_000
"""The size of an answer besides its texts."""


class _Unanswered(Exception):
    def __init__(self, jobs: list[SchemaJob]) -> None:
        self.jobs = jobs


class SchemaJobRunner:
    """Answers the jobs of one gateway, and remembers the last answers."""

    def __init__(self, answer: Callable[[SchemaJob], Awaitable[Answer]]) -> None:
        self._answer = answer
        self._cached: dict[SchemaJob, Answer] = {}
        self._chars = 0

    async def run(self, attempt: Callable[[RunSchemaJobs], Awaitable[T]]) -> T:
        """Call `attempt` until it has all the answers that it asks for."""
        known: dict[SchemaJob, Answer] = {}

        def ask(jobs: Sequence[SchemaJob]) -> list[Answer]:
            known.update({job: self._cached[job] for job in jobs if job in self._cached})
            if missing := [job for job in dict.fromkeys(jobs) if job not in known]:
                raise _Unanswered(missing)
            return [known[job] for job in jobs]

        while True:
            try:
                return await attempt(ask)
            except _Unanswered as unanswered:
                jobs = unanswered.jobs
            for job in jobs:
                known[job] = await self._answer(job)
                self._keep(job, known[job])

    def _keep(self, job: SchemaJob, answer: Answer) -> None:
        # An answer is not final if another attempt may differ, as after a timeout.
        if not answer.is_final or job in self._cached:
            return
        self._cached[job] = answer
        self._chars += _chars(job, answer)
        while self._chars > CACHED_CHARS_MAX:
            oldest = next(iter(self._cached))
            self._chars -= _chars(oldest, self._cached.pop(oldest))


async def in_this_process(job: SchemaJob) -> Answer:
    """Answer in the event loop, for a simulation, which has no processes."""
    from aegis_cluster.schemas.formats import answer  # a real gateway never loads the parsers

    return answer(job)


def _chars(job: SchemaJob, answer: Answer) -> int:
    texts = [*answer.texts]
    for source in job.sources:
        texts += [source.text, *(text for _, text in source.references)]
    return _ENTRY_CHARS + sum(map(len, texts))
