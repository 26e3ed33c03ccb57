"""Sends each kind of request many times, and divides the counts of all processes by that number."""

from __future__ import annotations

import tempfile
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tools.benchmarks import install
from tools.benchmarks.counts import hooks
from tools.benchmarks.remote import BROKERS, CLIENT, Remote
from tools.benchmarks.sides import KEYS, OURS, PREVIOUS, PREVIOUS_KEYS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import psutil

    Counts = dict[str, float]

REQUESTS: Final = {"publish": 256, "append": 1_024, "task": 128, "step": 256}
"""The number of each that are counted. Valgrind gets a quarter. A replica that no majority needs
gets 32 entries of a partition at a time, and an event store has eight partitions."""
WARM_UP: Final = 128
COUNTED_SIDES: Final = (PREVIOUS, OURS, PREVIOUS_KEYS, KEYS)
LIMIT_S: Final = 300.0


def measure(
    place: Path,
    notify: Callable[[str], None],
    sides: Sequence[str] = COUNTED_SIDES,
    requests: dict[str, int] = REQUESTS,
    *,
    with_instructions: bool = True,
) -> dict[str, dict[str, Counts]]:
    """Return the counts by side and request. Raises `ConfigError` if valgrind is missing."""
    if with_instructions:
        install.require("valgrind", "vgdb")
    results: dict[str, dict[str, Counts]] = {}
    for side in sides:
        is_old = side in (PREVIOUS, PREVIOUS_KEYS)  # it declares workflows otherwise
        own = {name: times for name, times in requests.items() if not (is_old and name == "step")}
        results[side] = {request: {} for request in own}
        for in_valgrind in (False, True) if with_instructions else (False,):
            with tempfile.TemporaryDirectory(dir=place) as directory:
                for request, counts in _run(side, Path(directory), own, in_valgrind).items():
                    results[side][request] |= counts
                    shown = ", ".join(f"{name} {count:,.2f}" for name, count in counts.items())
                    notify(f"counts: {side}: {request}: {shown}")
    return results


def _run(
    side: str, directory: Path, requests: dict[str, int], in_valgrind: bool
) -> dict[str, Counts]:
    variables = {hooks.DIRECTORY: str(directory)} | ({hooks.VALGRIND: ""} if in_valgrind else {})
    player = Remote(side, directory, LIMIT_S, variables, Path(__file__).with_name("startup"))
    count = _count_instructions if in_valgrind else _count_events
    results = {}
    try:
        player.start(synced=True)
        for request, usual_times in requests.items():
            times = usual_times // 4 if in_valgrind else usual_times
            player.ask("begin", f"waiting.{request}", 0)
            player.ask("repeat", 1)  # creates topics and elects their leaders
            _switch_clocks(player)
            player.ask("repeat", WARM_UP)
            counts = count(player, directory, times)
            _switch_clocks(player)
            results[request] = {name: total / times for name, total in sorted(counts.items())}
            player.ask("end")
    finally:
        player.close()
    return results


def _switch_clocks(player: Remote) -> None:
    for kind, process in player.processes():
        if kind == BROKERS:
            process.send_signal(hooks.SWITCH)


def _counted(player: Remote) -> list[tuple[str, psutil.Process]]:
    return [(kind, process) for kind, process in player.processes() if kind in (CLIENT, BROKERS)]


def _count_events(player: Remote, directory: Path, times: int) -> Counter[str]:
    def so_far() -> Counter[str]:
        counts = Counter[str]()
        for kind, process in processes:
            own = hooks.read(directory, process.pid)
            counts[f"{kind}_{hooks.ITERATIONS}"] += own.pop(hooks.ITERATIONS)
            counts.update(own)
            counts["handovers"] += _thread_wakeups(process.pid)
        return counts

    processes = _counted(player)
    before = so_far()
    player.ask("repeat", times)
    counts = so_far()
    counts.subtract(before)
    return counts


def _thread_wakeups(pid: int) -> int:
    """How often the threads beside the main one have slept, and so were woken. Only Linux says."""
    threads = [path for path in Path(f"/proc/{pid}/task").iterdir() if path.name != str(pid)]
    lines = (line for path in threads for line in (path / "status").read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith("voluntary_ctxt_switches"))


def _count_instructions(player: Remote, directory: Path, times: int) -> Counter[str]:
    def command(*words: str) -> None:
        for _, process in processes:
            install.run("vgdb", f"--vgdb-prefix={directory}/vgdb", f"--pid={process.pid}", *words)

    processes = _counted(player)
    command("instrumentation", "on")
    player.ask("repeat", 2)  # valgrind translates the code again
    command("zero")
    player.ask("repeat", times)
    command("dump")
    command("instrumentation", "off")
    counts = Counter[str]()
    for kind, process in processes:
        (dump,) = directory.glob(f"{process.pid}.*")
        counts[f"{kind}_instructions"] += int(dump.read_text().rpartition("totals:")[2])
        dump.unlink()
    return counts
