"""Runs a whole application on three real nodes, and checks that no process keeps growing.

    python -m chaos.age.endurance --minutes 60

The first third of the run fills the caches. A figure keeps growing if its median in the last third
is above that of the middle third by more than its tolerance.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import psutil

from aegis_cluster.testing.kafka_cluster import kafka_cluster
from chaos.age.programs import PROGRAMS

SAMPLES: Final = 60


class Usage(NamedTuple):
    megabytes: float
    threads: float
    files: float


TOLERANCE: Final = Usage(megabytes=3, threads=1, files=4)
"""Thread pools grow on demand, and visitors hold some connections at any moment."""


def processes_of(directory: str) -> set[psutil.Process]:
    """Return the processes whose commands name the directory of the run, and their children."""
    found = set()
    for process in psutil.process_iter(["cmdline"]):
        if directory in " ".join(process.info["cmdline"] or ()):
            with suppress(psutil.Error):
                found |= {process, *process.children(recursive=True)}
    return found


def usage_by_process(directory: str) -> Iterator[tuple[str, Usage]]:
    for process in processes_of(directory):
        with suppress(psutil.Error):  # the process has just ended
            command = " ".join(process.cmdline())
            names = re.findall(r"(?:aegis_cluster\.|age\.programs )([\w.]+)", command) or ["other"]
            megabytes = process.memory_info().rss / 1e6
            usage = Usage(megabytes, process.num_threads(), process.num_fds())
            yield f"{names[-1]} {process.pid}", usage


def thirds(samples: Sequence[Usage]) -> list[Usage]:
    """Return the medians of each third."""
    size = len(samples) // 3
    parts = samples[:size], samples[size:-size], samples[-size:]
    return [Usage(*map(median, zip(*part, strict=True))) for part in parts]


def growing(samples: Sequence[Usage]) -> list[str]:
    """Return the names of the figures that keep growing."""
    _, middle, last = thirds(samples)
    rows = zip(Usage._fields, middle, last, TOLERANCE, strict=True)
    return [name for name, before, after, tolerance in rows if after - before > tolerance]


def run(minutes: float) -> dict[str, list[Usage]]:
    """Return the samples of each process. Raises `SystemExit` if a program ends."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        cluster = stack.enter_context(kafka_cluster(directory=Path(directory), http=True))
        environment = os.environ | {
            "AEGIS_BOOTSTRAP": cluster.bootstrap,
            "ENDURANCE_KAFKA": cluster.bootstrap_servers,
            "ENDURANCE_HTTP": cluster.schema_registry_url,
        }
        command = sys.executable, "-m", "chaos.age.programs"
        subprocess.run([*command, "install", directory], env=environment, check=True)
        programs = {}
        for name in (program.__name__ for program in PROGRAMS):
            started = subprocess.Popen([*command, name, directory], env=environment)
            programs[name] = stack.enter_context(started)
            stack.callback(started.kill)
        return _sample(programs, directory, minutes)


def _sample(
    programs: Mapping[str, subprocess.Popen[bytes]], directory: str, minutes: float
) -> dict[str, list[Usage]]:
    samples: dict[str, list[Usage]] = defaultdict(list)
    for number in range(1, SAMPLES + 1):
        time.sleep(minutes * 60 / SAMPLES)
        if ended := [name for name, program in programs.items() if program.poll() is not None]:
            if number > SAMPLES // 2:
                report(samples)
            sys.exit(f"The program {ended[0]} has ended; its error is above.")
        present = dict(usage_by_process(directory))
        for name, usage in present.items():
            samples[name].append(usage)
        total = sum(usage.megabytes for usage in present.values())
        print(f"{number}/{SAMPLES}: {len(present)} processes, {total:.0f} MB", flush=True)
    return samples


def report(samples: Mapping[str, Sequence[Usage]]) -> bool:
    """Print a line for each process, and return whether any keeps growing."""
    has_grown = False
    print(
        f"\n{'medians of the three thirds':32}" + "".join(f"{name:>18}" for name in Usage._fields)
    )
    for name, series in sorted(samples.items()):
        if len(series) < SAMPLES // 2:
            print(f"{name:32} ran for {len(series)} samples only")
            continue
        columns = zip(*thirds(series), strict=True)
        figures = "".join(f"{value:6.0f}" for column in columns for value in column)
        grown = growing(series)
        has_grown |= bool(grown)
        print(f"{name:32}{figures}{'  GROWS in ' * bool(grown)}{', '.join(grown)}")
    return has_grown


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    return int(report(run(parser.parse_args().minutes)))


if __name__ == "__main__":
    sys.exit(main())
