"""Writes the figures into docs/reference/benchmarks.md and the README.

The idea: each row is kept in benchmarks.json, and a page has parts that are made from it, each
between `<!-- NAME -->` and `<!-- end of NAME -->`. `python -m tools.benchmarks.page` renews them.
"""

from __future__ import annotations

import json
import re
import statistics
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.report import markdown, number
from chaos.rolling.programs import ROOT
from tools.benchmarks.matrix.table import table
from tools.benchmarks.picture import BROKERS, plot
from tools.benchmarks.rows import ROWS
from tools.benchmarks.sides import (
    BUILDS,
    GATEWAY,
    KAFKA,
    NATS,
    OURS,
    SIDES,
    TLS,
    TLS_GATEWAY,
    UNSYNCED,
)
from tools.benchmarks.system import RATE
from tools.benchmarks.whole import median_of, values_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from pathlib import Path

    from tools.benchmarks.rows import Line

    Rows = Mapping[str, Any]
    """The result of each row that was measured."""

RUN: Final = ROOT / "docs/reference/benchmarks.json"
PAGES: Final = (RUN.with_suffix(".md"), ROOT / "README.md")
HEADLINES: Final = {
    "Writing bytes, records/s": ("calls", OURS, RATE),
    "Reading bytes in a consumer group": ("group_read", OURS, RATE),
    "Writing dataclasses": ("dataclasses", OURS, RATE),
    "Reading dataclasses": ("dataclasses", OURS, "read"),
    "Writing Pydantic models": ("pydantic", OURS, RATE),
    "Reading Pydantic models": ("pydantic", OURS, "read"),
    "One acknowledged write at a time": ("one_write", OURS, RATE),
    "Writing bytes with confluent-kafka": ("calls", GATEWAY, RATE),
    "Reading bytes with confluent-kafka": ("read", GATEWAY, RATE),
}
"""The README's table. By title: the row, our side and the figure."""
SECTIONS: Final = ("native", "gateway", "encrypted", "unsynced", "features", "queues")
"""The manual's tables of ratios."""
LATENCY: Final = {("one_write", "p50"): "Median, µs", ("one_write", "p99"): "p99, µs"}
COUNTS: Final = {
    "commits": "Commits",
    "syncs": "Syncs",
    "messages": "Messages",
    "handovers": "Thread wake-ups",
    "brokers_iterations": "Loop iterations, shards",
    "client_iterations": "Loop iterations, client",
    "brokers_instructions": "1,000 instructions, shards",
    "client_instructions": "1,000 instructions, client",
}
FAULTS: Final = {
    ("failover", "killed"): "`kill -9` of the leader, ms",
    ("failover", "stopped"): "Graceful stop, ms",
}


def _right(table: list[str], first: int, last: int = 99) -> str:
    """Join the lines of a table, with these columns set to the right."""
    columns = range(table[1].count("---"))
    rule = " | ".join("---:" if first <= column <= last else "---" for column in columns)
    return "\n".join([table[0], f"| {rule} |", *table[2:]])


def _cell(value: int) -> str:
    return f"{value:,}" if value else "–"


def _medians(rows: Rows, columns: Mapping[tuple[str, str], str], sides: Iterable[str]) -> str:
    values = {side: [median_of(rows, side, *column) for column in columns] for side in sides}
    cells = [
        (SIDES[side].title, *map(_cell, samples))
        for side, samples in values.items()
        if any(samples)
    ]
    return _right(markdown(("", *columns.values()), cells), first=1)


def _headlines(rows: Rows) -> str:
    """Return the README's table: the default installation beside Kafka."""
    cells = []
    for title, (row, side, figure) in HEADLINES.items():
        medians = (_cell(median_of(rows, system, row, figure)) for system in (side, KAFKA))
        rounds = (values_of(rows, system, row, figure) for system in (side, KAFKA))
        cells.append((title, *medians, ratio(*rounds)))
    return _right(markdown(("", "Aegis Cluster", "Kafka", "Ratio (range)"), cells), first=1)


def ratio(our_values: Sequence[float], peer: Sequence[float]) -> str:
    """The median and the range of the ratios within each round."""
    if not our_values or not peer:
        return "–"
    ratios = [above / below for above, below in zip(our_values, peer, strict=True)]
    median, least, most = (
        number(figure) if figure >= 0.1 else f"{figure:.2g}"
        for figure in (statistics.median(ratios), min(ratios), max(ratios))
    )
    return f"**{median}**" + (f" ({least}–{most})" if len(ratios) > 1 else "")


def _lines(rows: Rows, names: Iterable[str]) -> list[dict[str, str]]:
    """All cells that a table may show, for each line and peer with a ratio."""
    lines = []
    for name, line in ((row, row_line) for row in names for row_line in ROWS[row].lines):
        divisor, goals = line.divisor or line.figure, "; ".join(map(str, line.goals))
        for place, peer in enumerate(line.peers or ("",)):
            pure, compiled = (
                ratio(
                    values_of(rows, build, name, line.figure),
                    values_of(rows, peer or build, name, divisor),
                )
                for build in BUILDS[line.own]
            )
            cells = {
                "Row": f"`{name}`",
                "Measurement": line.title,
                "Peer": " on ".join(filter(None, (line.program, peer and SIDES[peer].title))),
                "Peer's median": _cell(median_of(rows, peer or line.own, name, divisor)),
                "Plain ÷ peer": pure,
                "Compiled ÷ peer": compiled,
                "Goals": f"{'≥≤'[line.less_is_better]} {goals}" if goals and not place else "",
            }
            lines += [cells] if {pure, compiled} != {"–"} else []
    return lines


def _section_of(line: Line, peer: str) -> str:
    """Return the name of the manual's table for a comparison."""
    if line.program or peer not in BROKERS or peer == NATS:
        return "queues" if peer.startswith("celery") else "features"
    if peer == KAFKA:
        return "gateway" if line.own == GATEWAY else "native"
    return {TLS: "encrypted", UNSYNCED: "unsynced"}[peer]


def _is_published(name: str, line: Line, peer: str) -> bool:
    """Whether a table of ratios shows a comparison. Failover has a table of its own, and earlier
    releases matter only to developers."""
    if name == "failover" or (peer and SIDES[peer].build):
        return False
    return peer != UNSYNCED or (line.own == OURS and not line.program)


def _comparisons(rows: Rows) -> dict[str, str]:
    """Return the manual's tables of the default installation beside each peer, by name."""
    sections = defaultdict(list)
    for name, row in ROWS.items():
        pairs = [(line, peer) for line in row.lines for peer in line.peers or ("",)]
        for line, peer in pairs:
            ours = (rows, line.own, name, line.figure)
            theirs = (rows, peer or line.own, name, line.divisor or line.figure)
            if values_of(*ours) and values_of(*theirs) and _is_published(name, line, peer):
                title = row.lines[0].title if line.title.startswith("The same") else line.title
                cells = {
                    "Measurement": title + ", confluent-kafka" * (line.own == TLS_GATEWAY),
                    "Peer": line.program or SIDES[peer].title,
                    "Ours": _cell(median_of(*ours)),
                    "Theirs": _cell(median_of(*theirs)),
                    "Ratio (range)": ratio(values_of(*ours), values_of(*theirs)),
                }
                sections[_section_of(line, peer)].append(cells)
    return {name: _table(lines) for name, lines in sections.items()}


def with_result(rows: Rows, name: str, result: Mapping[str, Any]) -> Rows:
    """Return the rows with a new result. Those of other code go, so the page shows one set."""
    commit = result["machine"]["commit"]
    same_code = {key: row for key, row in rows.items() if row["machine"]["commit"] == commit}
    return {**same_code, name: result}


def _counts(rows: Rows) -> str:
    """The work of each request, on each side."""
    sides = rows["counts"]["counts"] if "counts" in rows else {}
    lines = []
    for request in dict.fromkeys(request for requests in sides.values() for request in requests):
        for side in (side for side in sides if request in sides[side]):
            cells = {"Request": f"{request}: {SIDES[side].title}"}
            for name, title in COUNTS.items():
                count = sides[side][request][name]
                cells[title] = f"{count / 1e3:,.0f}" if "instructions" in name else f"{count:.1f}"
            lines.append(cells)
    return _table(lines)


def _table(lines: Sequence[Mapping[str, str]]) -> str:
    if not lines:
        return ""
    heads = tuple(lines[0])
    cells = [tuple(line[head] for head in heads) for line in lines]
    return _right(markdown(heads, cells), heads.index("Peer" if "Peer" in heads else heads[0]) + 1)


def _scaling(rows: Rows) -> list[dict[str, str]]:
    return [
        {
            "Measurement": f"`{name}`: {figure['title']}",
            "Result": number(figure["value"]),
            "Goals": ""
            if figure["goal"] is None
            else f"{'≥≤'[figure['less_is_better']]} {figure['goal']:g}",
        }
        for name, row in rows.items()
        for figure in row.get("figures", ())
    ]


def _matrix(rows: Rows) -> str:
    return _right(table(rows["matrix"]["interfaces"]), first=1) if "matrix" in rows else ""


def _runs(rows: Rows, names: Iterable[str]) -> str:
    """Where, when and with what these rows were measured."""
    runs = defaultdict(list)
    for name in (name for name in names if name in rows):
        at = rows[name]["machine"]
        runs[
            f"{at['at'][:10]}, {at['cores']} cores of an {at['processor']}, Python {at['python']}"
        ].append(name)
    items = []
    for run, run_rows in runs.items():
        texts = (text for name in run_rows for text in rows[name].get("versions", ()))
        versions = ", ".join(
            dict.fromkeys(version for text in texts for version in text.split(", "))
        )
        items.append(f"- {run}: `{'`, `'.join(run_rows)}`.")
        if versions:
            items.append(f"    - {versions}.")
    return "\n".join(items)


def report(results: Mapping[str, Rows]) -> str:
    """The rows of each durability with their goals, for developers."""
    texts = []
    for durability, rows in results.items():
        texts += [f"Durability: {durability}", _runs(rows, rows), _table(_lines(rows, ROWS))]
        texts += [_table(_scaling(rows)), _counts(rows), _matrix(rows)]
        for name in (name for name in ROWS if name in rows):
            turns = rows[name]["turns"]
            columns = {
                (name, column): f"{name}: {column}"
                for samples in turns.values()
                for column in samples[0]
            }
            texts.append(_medians(rows, columns, turns))
    return "\n\n".join(filter(None, texts))


def parts(rows: Rows) -> dict[str, str]:
    """The text of each part, by its name."""
    return {
        "run": _runs(rows, rows),
        **dict.fromkeys(SECTIONS, ""),
        **_comparisons(rows),
        "latency": _medians(rows, LATENCY, BROKERS),
        "faults": _medians(rows, FAULTS, BROKERS),
        "matrix": _matrix(rows),
        "figures": _headlines(rows),
    }


def with_parts(page: str, texts: Mapping[str, str]) -> str:
    """Return a page with these texts in the parts of their names."""
    for name, text in texts.items():
        begin, end = f"<!-- {name} -->\n", f"<!-- end of {name} -->"
        if begin in page:
            page = f"{page.partition(begin)[0]}{begin}{text}\n\n{end}{page.partition(end)[2]}"
    return page


def kept() -> dict[str, Any]:
    """The figures that the pages have."""
    return dict(json.loads(RUN.read_text(encoding="utf-8")))


def _dump(value: Rows, path: Path) -> None:
    """Write JSON with a line for each turn."""
    text = re.sub(r"(\.\d{6})\d+", r"\1", json.dumps(value, indent=1, ensure_ascii=False))
    text = re.sub(r"\{[^{}]*\}", lambda inner: re.sub(r"\n *", " ", inner[0]), text)
    path.write_text(text + "\n", encoding="utf-8")


def write(rows: Rows) -> None:
    """Keep these rows, and write the pages and the picture from them."""
    _dump(rows, RUN)
    texts = parts(kept())
    for page in PAGES:
        page.write_text(with_parts(page.read_text(encoding="utf-8"), texts), encoding="utf-8")
    plot(rows, RUN.with_suffix(".png"))


def write_report(results: Mapping[str, Rows], directory: Path) -> None:
    """Write the rows of a run, by durability."""
    directory.mkdir(parents=True, exist_ok=True)
    _dump(results, directory / "peers.json")
    (directory / "peers.md").write_text(report(results) + "\n", encoding="utf-8")
    plot(next(iter(results.values())), directory / "peers.png")


if __name__ == "__main__":
    write(kept())
