"""Lets the sides of each row take turns. A system runs from its first row to its last."""

from __future__ import annotations

import os
import time
from collections import defaultdict
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import psutil

from aegis_cluster.errors import AegisError, ConfigError, NotReady
from tools.benchmarks.player import named
from tools.benchmarks.remote import CLIENT, Remote, program_of
from tools.benchmarks.rows import ROWS
from tools.benchmarks.sides import KAFKA, SIDES, host_of
from tools.benchmarks.system import NODES_CPU, RATE, RECORDS

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
    from pathlib import Path

    from tools.benchmarks.rows import Row
    from tools.benchmarks.system import Figures

    Turns = dict[str, list[Figures]]
    """The figures of each round, by side."""

LOADED_S: Final = 150.0
"""The least load of a new Kafka. While Java compiles, its rate rises in steps."""
WARM_S_MAX: Final = 900.0
RISE: Final = 1.05
"""A rate that has grown by less than this factor has stopped rising."""
REQUEST_S: Final = 240.0
"""The longest time for a player's answer, with turns of a second."""
QUIET_PERCENT: Final = 30


class How(NamedTuple):
    """seconds: of a turn. rounds: None for those of each row. is_quick: without warming up."""

    directory: Path
    seconds: float
    rounds: int | None
    notify: Callable[[str], None]
    is_quick: bool = False
    synced: bool = True


def available(
    row: Row, only: Collection[str], notify: Callable[[str], None]
) -> dict[str, list[str]]:
    """Install what these sides of a row need; return their versions. Tells what is left out."""
    versions = {}
    for name in (name for name in row.sides if name in only):
        side = SIDES[name]
        needs = [f"{side.module}.prepare", *([row.needs] if row.needs and not side.build else [])]
        try:
            program_of(side.build)
            versions[name] = [named(need)() for need in needs]
        except ModuleNotFoundError as error:
            notify(f"{name} is left out: Python's module {error.name} is not installed.")
        except ConfigError as error:
            notify(f"{name} is left out: {error}.")
    return versions


def sittings(sides: Mapping[str, Collection[str]]) -> Iterator[dict[str, list[str]]]:
    """The rows with their plain sides, and then with their encrypted ones. All systems at once
    would leave too little of two cores to the one whose turn it is."""
    for is_encrypted in (False, True):
        chosen = {
            name: [side for side in variants if SIDES[side].is_encrypted == is_encrypted]
            for name, variants in sides.items()
        }
        yield {name: variants for name, variants in chosen.items() if variants}


def is_rising(speeds: Sequence[float]) -> bool:
    """Whether the last third of the turns was faster than the third before it. Thirds grow with
    the time, so a slow rise is not taken for noise."""
    third = len(speeds) // 3
    return not third or sum(speeds[-third:]) > RISE * sum(speeds[-2 * third : -third])


def warm_up(turn: Callable[[], Figures], least_s: float) -> None:
    """Repeat a turn until its rate has stopped rising."""
    speeds: list[float] = []
    begun = time.perf_counter()
    while (loaded := time.perf_counter() - begun) < least_s or is_rising(speeds):
        if loaded > WARM_S_MAX and is_rising(speeds):
            raise NotReady(f"Its rate still rises after {loaded:.0f} s of load.")
        speeds.append(turn()[RATE])


def settle() -> None:
    """Let the last turn's writes reach the disk and its followers catch up, off the next clock."""
    os.sync()
    for _ in range(10):
        if psutil.cpu_percent(0.05) <= QUIET_PERCENT:
            return


class Comparison:
    """failures: a sentence for each side that has dropped out of a row."""

    def __init__(self, how: How) -> None:
        self._how = how
        self._players: dict[str, Remote] = {}
        self._broken: set[str] = set()
        self.failures: list[str] = []

    def run(self, sides: Mapping[str, Collection[str]]) -> Generator[tuple[str, Turns]]:
        """Measure rows with these sides, and yield each one as soon as it is known."""
        left = dict(sides)
        try:
            for name in sides:
                yield name, self._measure(name, [*left.pop(name)])
                self._keep_only({host_of(side) for later in left.values() for side in later})
        finally:
            self._keep_only(())

    def _keep_only(self, hosts: Collection[str]) -> None:
        for host in self._players.keys() - hosts:
            self._players.pop(host).close()

    def _measure(self, name: str, sides: list[str]) -> Turns:
        row, hosts = ROWS[name], dict.fromkeys(map(host_of, sides))
        turns: Turns = defaultdict(list)

        @contextmanager
        def or_drop(host: str) -> Iterator[None]:
            try:
                yield
            except AegisError as error:
                del hosts[host]
                self.failures.append(f"{name}: {host} failed: {error}")
                self._how.notify(self.failures[-1])

        for host in [*hosts]:
            with or_drop(host):
                self._begin(name, host)
        for number in range(self._how.rounds or row.rounds):
            for side in sides[:: -1 if number % 2 else 1]:  # a drift then favours no side
                if host_of(side) in hosts:
                    with or_drop(host_of(side)):
                        settle()
                        turns[side].append(self._turn(f"{name}, round {number + 1}", side))
        for host in [*hosts]:
            with or_drop(host):
                self._players[host].ask("end")
        return {side: turns[side] for side in sides if host_of(side) in hosts}

    def _begin(self, name: str, host: str) -> None:
        """Bring a system to the point at which its turns count."""
        how, row, side = self._how, ROWS[name], SIDES[host]
        turn = partial(self._turn, f"{name}, warming up", host)
        if host in self._broken:
            raise NotReady("It did not start.")
        if host not in self._players:
            self._broken.add(host)
            player = Remote(host, how.directory, REQUEST_S * max(1, how.seconds))
            self._players[host] = player
            player.start(synced=how.synced)
            if side.module == KAFKA and not how.is_quick:
                player.ask("begin", "load.mixed", 1.0)
                warm_up(turn, LOADED_S)
                player.ask("end")
            self._broken.remove(host)
        work = row.work if side.build else row.peer_work or row.work
        self._players[host].ask("begin", work, how.seconds)
        if how.is_quick or row.warm_s is None:
            return
        if side.module == KAFKA:
            warm_up(turn, row.warm_s)
        else:
            turn()

    def _turn(self, what: str, side: str) -> Figures:
        player = self._players[host_of(side)]
        if SIDES[side].module == KAFKA:
            player.ask("sync", self._how.synced and not SIDES[side].unsynced_of)
        before = player.cpu_us()
        figures: Figures = player.ask("turn")
        if records := figures.pop(RECORDS, 0):
            spent = player.cpu_us() - before
            figures |= {f"{kind}_cpu_us": us / records for kind, us in sorted(spent.items())}
            figures[NODES_CPU] = (spent.total() - spent[CLIENT]) / records
        shown = ", ".join(f"{name} {value:,.1f}" for name, value in figures.items())
        self._how.notify(f"{what}: {side}: {shown}")
        return figures
