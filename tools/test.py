"""Runs tiers of tests, one after the other, and lists all that failed; see `./tools/test --help`.

The idea: a tier is a list of commands, most of them pytest with `--tier`. tests/tiers.py decides
which tests these are.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple
from xml.etree import ElementTree

if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT: Final = Path(__file__).resolve().parents[1]
NO_TESTS: Final = 5
"""pytest's exit code if the options have left no test."""
FILES_SHOWN: Final = 5


class Step(NamedTuple):
    """A command.

    is_pytest: it takes pytest's options. is_compiled: it runs in build/compiled. is_beside: it runs
    beside the next steps, and its output is shown after theirs.
    """

    name: str
    command: Sequence[str]
    is_pytest: bool = False
    is_compiled: bool = False
    is_beside: bool = False


class Tier(NamedTuple):
    """has_servers: they may run as another user, who cannot enter the checkout."""

    about: str
    steps: Sequence[Step]
    has_servers: bool = False


def python(*arguments: str) -> list[str]:
    return [sys.executable, "-m", *arguments]


def pytest(tier: str, *options: str, workers: int = 2, dist: str = "loadfile") -> Step:
    """Tests that wait much get more workers. With `loadfile`, those of one file share a cluster."""
    command = python("pytest", "-q", f"--tier={tier}", f"-n{workers}", f"--dist={dist}", *options)
    return Step("pytest", command, is_pytest=True)


def compiled(*paths: str) -> list[Step]:
    """Build the compiled modules, and run quick tests and some seeds with them."""
    quick = ("-mnot slow and not processes", "--ignore-glob=*mistakes*")
    return [
        Step("compiling", python("tools.wheel", "--compile-only", "--no-profile")),
        pytest("base", *quick, "tests/test_compiled.py", *paths)._replace(is_compiled=True),
        Step("compiled seeds", python("chaos", "--seeds=24", "--jobs=2"), is_compiled=True),
    ]


_HOT: Final = [f"tests/{one}" for one in ("raft", "wire", "storage", "kafka")]
_WARM: Final = [
    *(f"tests/{one}" for one in ("broker", "cluster", "engine")),
    *(f"tests/client/test_{one}.py" for one in ("producer", "partition_queue", "engine", "events")),
]
TIERS: Final = {
    "base": Tier(
        "format, lint, types, tests within one process, some seeds, a few tests on real nodes",
        [
            Step("ruff format", python("ruff", "format", "--check", ".")),
            Step("ruff check", python("ruff", "check", ".")),
            Step("mypy", python("mypy"), is_beside=True),
            pytest("base", workers=3),
        ],
    ),
    "simulation": Tier("more seeds, scenarios, old age, fuzzing", [pytest("simulation")]),
    "mistakes": Tier("planted mistakes are found", [pytest("mistakes", dist="worksteal")]),
    "processes": Tier("real nodes, commands, pages and faults", [pytest("processes", workers=3)]),
    "databases": Tier(
        "capture from PostgreSQL, MariaDB and MySQL; backups in MinIO",
        [pytest("databases", workers=3)],
        has_servers=True,
    ),
    "clients": Tier("Kafka's clients in Java, Go, Node and C; frameworks", [pytest("clients")]),
    "system": Tier("mounts and network namespaces (as root), Docker Compose", [pytest("system")]),
    "compiled": Tier("the compiled modules, with a C compiler", compiled(*_HOT)),
    "versions": Tier(
        "oldest and newest libraries, further servers, peers, the whole compiled round",
        [
            pytest("versions"),
            Step("oldest libraries", [str(ROOT / "tools/oldest"), "-q"], is_pytest=True),
            Step("newest libraries", [str(ROOT / "tools/oldest"), "--newest", "-q"], True),
            *compiled(*_HOT, *_WARM),
        ],
        has_servers=True,
    ),
}
MATRIX: Final = "versions"
"""The only tier outside `--all`, and so outside CI: it changes when others release something."""


@dataclass
class Result:
    """is_empty: pytest has found no test. files: the milliseconds of each file's tests."""

    tier: str
    minutes: float = 0.0
    is_empty: bool = True
    tests: int = 0
    failures: list[str] = field(default_factory=list)
    files: Counter[str] = field(default_factory=Counter)

    def read(self, report: Path) -> None:
        """Add what pytest has written as JUnit's XML."""
        for case in ElementTree.parse(report).iter("testcase"):
            file = case.get("file", "")
            self.tests += case.find("skipped") is None
            self.files[file] += round(float(case.get("time", 0)) * 1000)
            for bad in (*case.iter("failure"), *case.iter("error")):
                why = bad.get("message", "").partition("\n")[0][:200]
                self.failures.append(f"{file}::{case.get('name')}: {why}")

    def __str__(self) -> str:
        verdict = f"{len(self.failures)} FAILED" if self.failures else "passed"
        count = f" {self.tests:,} tests," if self.tests else ""
        lines = [f"{self.tier}: {verdict},{count} {self.minutes:.1f} minutes"]
        lines += [f"{ms / 1000:8.0f} s  {file}" for file, ms in self.files.most_common(FILES_SHOWN)]
        return "\n".join(lines)


def start(step: Step, place: Path, options: Sequence[str], tier: Tier) -> subprocess.Popen[bytes]:
    """Start a command, with its caches and temporary files in the checkout."""
    directory = ROOT / "build" / "compiled" if step.is_compiled else ROOT
    caches = str(Path(sys.prefix, "cache"))
    environment = os.environ | {"PYTHONPATH": str(directory)}
    environment |= {"XDG_CACHE_HOME": caches, "MPLCONFIGDIR": caches}
    if not tier.has_servers:
        environment["TMPDIR"] = str(place)
    if step.is_compiled:
        environment["AEGIS_COMPILED"] = "1"
        directory.mkdir(parents=True, exist_ok=True)  # if the build has failed, so does this step
    command = [*step.command]
    if step.is_pytest:
        command += [f"--junitxml={place / 'report.xml'}", "-ojunit_family=xunit1", *options]
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT} if step.is_beside else {}
    return subprocess.Popen(command, cwd=directory, env=environment, **output)


def finish(step: Step, process: subprocess.Popen[bytes], place: Path, result: Result) -> int:
    """Wait for a command, and add the tests that it has run to the result."""
    output, _ = process.communicate()
    print((output or b"").decode(errors="replace"), end="", flush=True)
    if step.is_pytest and (report := place / "report.xml").exists():
        result.read(report)
        report.unlink()
        result.is_empty &= process.returncode == NO_TESTS
    return process.returncode


def run(name: str, options: Sequence[str]) -> Result:
    """Run all steps of a tier, also after a failure. The files of a tier that failed are kept."""
    tier, result, begun = TIERS[name], Result(name), time.monotonic()
    (ROOT / ".tmp").mkdir(exist_ok=True)
    place = Path(tempfile.mkdtemp(prefix="", dir=ROOT / ".tmp"))
    (place / "pytest.ini").touch()  # tests that run pytest must not get the project's settings
    running = []
    for step in tier.steps:
        running.append((step, start(step, place, options, tier)))
        while running and not step.is_beside:
            one, process = running.pop()
            before = len(result.failures)
            code = finish(one, process, place, result)
            is_left_out = one.is_pytest and code == NO_TESTS and options
            if code and len(result.failures) == before and not is_left_out:
                result.failures.append(f"{one.name} ended with {code}")
    if not result.failures:
        shutil.rmtree(place, ignore_errors=True)
    result.minutes = (time.monotonic() - begun) / 60
    return result


def install(tiers: Sequence[str]) -> Result:
    result, begun = Result("install"), time.monotonic()
    if subprocess.run([ROOT / "tools" / "install", *tiers], check=False).returncode:
        result.failures.append("something could not be installed; the first lines say what")
    result.minutes = (time.monotonic() - begun) / 60
    return result


def listed(names: Sequence[str]) -> str:
    return "\n".join(f"  {name:<11} {TIERS[name].about}" for name in names)


def parse(arguments: Sequence[str]) -> tuple[list[str], bool, list[str]]:
    """Return the tiers to run, whether to install for them, and the options for pytest."""
    parser = argparse.ArgumentParser(
        prog="./tools/test",
        usage="%(prog)s [TIER ...] [--all] [--install] [options of pytest]",
        description=f"Runs tiers of tests; without a name, the base.\n\n{listed([*TIERS])}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--all", action="store_true", help=f"all tiers but {MATRIX}, as CI does")
    parser.add_argument(
        "--install", action="store_true", help="first install what they need, also on the machine"
    )
    own, rest = parser.parse_known_args(arguments)
    named = set()
    while rest and not rest[0].startswith("-") and not Path(rest[0].partition("::")[0]).exists():
        if rest[0] not in TIERS:
            parser.error(f'"{rest[0]}" is neither a tier nor a path. The tiers: {", ".join(TIERS)}')
        named.add(rest.pop(0))
    chosen = [one for one in TIERS if one in named or (own.all and one != MATRIX)]
    return chosen or ["base"], own.install, rest


def main(arguments: Sequence[str]) -> int:
    chosen, installs, options = parse(arguments)
    results = [install(chosen)] if installs else []
    for name in chosen:
        print(f"\n==== {name}: {TIERS[name].about}", flush=True)
        results.append(run(name, options))
        print(results[-1], flush=True)
    if len(results) > 1:
        print(f"\n==== {sum(one.minutes for one in results):.1f} minutes", *results, sep="\n")
    failures = [f"  {one.tier}: {failure}" for one in results for failure in one.failures]
    if not failures and all(one.is_empty for one in results):
        failures = ["  The options have left no test in these tiers. Name its tier, or add --all."]
    if failures:
        print("\nFailed:", *failures, sep="\n")
    if left_out := [name for name in TIERS if name not in chosen]:
        print(f"\nTiers that were left out (./tools/test NAME runs one):\n{listed(left_out)}")
    return 1 if failures else 0


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
