"""Checks the additional notes of clients, which the history of `chaos.processes` does not have."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.testing.verdicts.history import Outcome
from aegis_cluster.testing.verdicts.streams import Append, StreamHistory, check_stream
from chaos.processes.checks import Judgement, NotKnown, judge, judge_one
from chaos.processes.recording import Recorded, load, merged
from chaos.processes.run import write_verdicts
from chaos.rolling.workloads import PREFIX

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterator
    from pathlib import Path

GAP_MAX_S: Final = 1.0

Place = tuple[int, int]
"""Partition and offset."""


def add_gap_option(parser: argparse.ArgumentParser) -> None:
    """Add `--gap`."""
    parser.add_argument(
        "--gap",
        type=float,
        default=GAP_MAX_S,
        metavar="SECONDS",
        help="time limit for a write; use more than 1 on a busy machine",
    )


@dataclass(slots=True)
class Rolled:
    """What clients of both releases saw."""

    recorded: Recorded
    gap_max_s: float = GAP_MAX_S
    gaps: list[tuple[float, str, int]] = field(default_factory=list)
    """(seconds between two acknowledgements, writer, end time) for each acknowledged write."""
    turns: list[tuple[int, str]] = field(default_factory=list)
    """(start time, description) of each restart."""
    streams: defaultdict[str, StreamHistory] = field(
        default_factory=lambda: defaultdict(StreamHistory)
    )
    got: list[tuple[Place, int]] = field(default_factory=list)
    """The messages that the crew's consumers received, with the time."""
    acknowledged: defaultdict[Place, list[int]] = field(default_factory=lambda: defaultdict(list))
    unsure: set[Place] = field(default_factory=set)
    """Messages whose acknowledgement has an unknown outcome."""
    counts: dict[str, list[int]] | None = None
    """The results of the processor, by key; None if they were not read."""
    feed: tuple[list[int], int] | None = None
    """The numbers of the rows in a feed, and of the table's last row; None if there is no feed."""

    @property
    def written(self) -> dict[Place, str]:
        """The value at each place in the last read of the topic."""
        final = self.recorded.history.final
        return {(p, offset): str(value) for p, found in final.items() for offset, value in found}

    def longest_gap(self) -> str:
        """Describe the longest gap between two writes, and what happened then."""
        if not self.gaps:
            return "no write was measured"
        seconds, writer, ended = max(self.gaps)
        during = next((what for begun, what in reversed(self.turns) if begun <= ended), "the start")
        return f"longest write gap {seconds:.2f} s, of {writer}, after {during}"


def read(directory: Path) -> Rolled:
    """Read both histories of a directory."""
    rolled = Rolled(load(directory))
    for note in merged(directory, PREFIX):
        _take(rolled, note)
    return rolled


def _take(rolled: Rolled, note: dict[str, Any]) -> None:
    at = note["t"]
    match note["kind"]:
        case "limit":
            rolled.gap_max_s = note["gap_s"]
        case "turn":
            rolled.turns.append((at, note["what"]))
        case "written":
            rolled.gaps.append((note["after_us"] / 1e6, note["writer"], at))
        case "append":
            outcome = Outcome(note["outcome"])
            ended = float("inf") if outcome is Outcome.UNKNOWN else at
            ids = tuple(note["ids"])
            rolled.streams[note["stream"]].appends.append(
                Append(ids, note["expected"], note["invoked"], ended, outcome, note["version"])
            )
        case "stream":
            rolled.streams[note["stream"]].final = tuple(note["ids"])
        case "got":
            rolled.got += [((p, offset), at) for p, offset in note["places"]]
        case "acknowledged":
            rolled.acknowledged[tuple(note["place"])].append(at)
        case "unsure":
            rolled.unsure.add(tuple(note["place"]))
        case "counts":
            rolled.counts = note["counts"]
        case "feed":
            rolled.feed = note["numbers"], note["last"]
        case _:
            raise ValueError(f"{note} is not a valid line of a history")


# ---- checks: each returns a sentence for each violation of one promise


def write_gap(rolled: Rolled) -> Iterator[str]:
    """No steady writer waits longer than the limit."""
    if not rolled.gaps:
        raise NotKnown("no write was acknowledged")
    if max(rolled.gaps)[0] > rolled.gap_max_s:
        yield f"{rolled.longest_gap()}; {rolled.gap_max_s:g} s are promised"


def stopped_writing(rolled: Rolled) -> Iterator[str]:
    """Clients of both releases continue to write after the last restart."""
    if not rolled.turns:
        raise NotKnown("no node was restarted")
    last, what = rolled.turns[-1]
    for writer in sorted({writer for _, writer, _ in rolled.gaps}):
        if not any(who == writer and ended > last for _, who, ended in rolled.gaps):
            yield f"{writer} has written nothing after this: {what}"


def events(rolled: Rolled) -> Iterator[str]:
    """Appends to a stream are linearizable, and happen once or not at all."""
    if not any(history.final for history in rolled.streams.values()):
        raise NotKnown("no stream was read to the end")
    for name, history in rolled.streams.items():
        for sentence in check_stream(history):
            yield f"{name}: {sentence}"


def crew_again(rolled: Rolled) -> Iterator[str]:
    """An acknowledged message is not delivered again."""
    for place, times in rolled.acknowledged.items():
        if len(times) > 1:
            yield f"{place} was acknowledged {len(times)} times"
    for place, at in rolled.got:
        if place in rolled.acknowledged and at > rolled.acknowledged[place][0]:
            yield f"{place} was handed out after it had been acknowledged"


def crew_unseen(rolled: Rolled) -> Iterator[str]:
    """The crew has handled everything in the end."""
    if not rolled.acknowledged:
        raise NotKnown("the crew has acknowledged nothing")
    missing = rolled.written.keys() - rolled.acknowledged.keys() - rolled.unsure
    if missing:
        yield f"the crew never handled {len(missing)} messages, such as {min(missing)}"


def counted(rolled: Rolled) -> Iterator[str]:
    """The processor counts each message once: its results are 1, 2, … up to the number of
    messages."""
    if rolled.counts is None:
        raise NotKnown("what the processor has sent was not read")
    wanted = Counter(partition for partition, _ in rolled.written)
    for partition, count in wanted.items():
        found = rolled.counts.get(str(partition), [])
        if found != list(range(1, count + 1)):
            again = [number for number, times in Counter(found).items() if times > 1]
            yield (
                f"of {count} messages in partition {partition} the processor has counted"
                f" {len(found)}, up to {max(found, default=0)}; twice: {again[:5]}"
            )


CHECKS: Final[tuple[Callable[[Rolled], Iterator[str]], ...]] = (
    write_gap,
    stopped_writing,
    events,
    crew_again,
    crew_unseen,
    counted,
)


def judge_all(directory: Path) -> tuple[Rolled, list[Judgement]]:
    """Judge both histories of a directory, those of `chaos.processes` first, and store the verdicts
    there."""
    rolled = read(directory)
    of_upgrade = [judge_one(check.__name__, partial(check, rolled)) for check in CHECKS]
    judgements = [*judge(rolled.recorded), *of_upgrade]
    write_verdicts(directory, judgements)
    return rolled, judgements
