"""The result of a simulation: its verdict, its problems, and its counts."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

VIOLATIONS_SHOWN: Final = 8


class Verdict(IntEnum):
    """How a run ended; the value is the exit code of the tool that ran it."""

    OK = 0
    RUNAWAY = 126
    """The run was stopped because its work or memory grew without bound."""
    CRASH = 127
    LIVENESS = 128
    SAFETY = 129


@dataclass(slots=True)
class Report:
    """The result of a run."""

    seed: int
    verdict: Verdict = Verdict.OK
    problems: list[str] = field(default_factory=list)
    trace: str = ""
    events: int = 0
    counts: dict[str, int] = field(default_factory=dict)
    acts: list[str] = field(default_factory=list)
    """The faults that were injected, and why processes ended."""

    def fail(self, verdict: Verdict, problems: list[str]) -> None:
        """Add problems; the worst verdict is kept."""
        self.verdict = max(self.verdict, verdict)
        self.problems += problems

    def check(self, problems: list[str]) -> None:
        """Add the violations that a check has found, if any."""
        if problems:
            self.fail(Verdict.SAFETY, problems[:VIOLATIONS_SHOWN])


def traceback_lines(error: BaseException) -> list[str]:
    """The file, line and function of each frame of an error's traceback, the innermost last."""
    lines = []
    trace = error.__traceback__
    while trace is not None:
        code = trace.tb_frame.f_code
        lines.append(f"  {code.co_filename.rpartition('/')[2]}:{trace.tb_lineno} {code.co_name}")
        trace = trace.tb_next
    return lines[-8:]
