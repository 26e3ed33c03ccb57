"""`python -m chaos.kafka.page` writes the table of differences into docs/reference/kafka.md."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from chaos.kafka.differences import DIFFERENCES, NOT_OFFERED
from tools.benchmarks.page import with_parts

PAGE: Final = Path(__file__).resolve().parents[2] / "docs" / "reference" / "kafka.md"


def filled(page: str) -> str:
    blocks = ["### Not supported", "\n".join(f"- {item}" for item in NOT_OFFERED)]
    for heading, differences in DIFFERENCES.items():
        rows = [f"| {row.about} | {row.here} | {row.kafka} |" for row in differences]
        table = ["|  | Aegis Cluster | Apache Kafka |", "| --- | --- | --- |", *rows]
        blocks += [f"### {heading}", "\n".join(table)]
    return with_parts(page, {"differences": "\n\n".join(blocks)})


if __name__ == "__main__":
    PAGE.write_text(filled(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
