"""Plants a mistake in the program, and checks that a test finds it.

Each mistake has a control: the same run without the mistake must find nothing. Otherwise the test
would also pass if the program had the mistake already.

known_seeds.txt has a seed that finds each mistake, which spares the search. A change of timing
deals the seeds anew, so a run names those that are stale, and `./tools/seeds` renews the file.
"""

from __future__ import annotations

import re
from functools import wraps
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable

    from _pytest.terminal import TerminalReporter

    Mistake = Callable[[pytest.MonkeyPatch], None]

KNOWN = Path(__file__).with_name("known_seeds.txt")
_HEAD = "# A seed that finds each planted mistake. ./tools/seeds writes this file.\n"
_found: list[tuple[str, int]] = []
"""What the running test has found, until its report takes it to the process that prints."""
_state = SimpleNamespace(is_planted=False)


def known_seeds() -> dict[str, int]:
    lines = KNOWN.read_text().removeprefix(_HEAD).splitlines()
    return {name: int(seed) for name, seed in map(str.split, lines)}


def assert_found(
    mistake: Mistake, is_found: Callable[..., object], seeds: Iterable[int] = ()
) -> None:
    """Assert that a run finds a mistake, and that the same run finds nothing without the mistake.

    seeds: are passed to `is_found` in turn. For slow runs, `find` remembers the seed.
    """
    runs = [(seed,) for seed in seeds] or [()]
    if not any(_is_found_only_with(mistake, is_found, *arguments) for arguments in runs):
        pytest.fail(f"{mistake.__name__} survived")


def find(mistake: Mistake, is_found: Callable[[int], object], seeds: int = 50) -> int:
    """Return a seed that finds a mistake: the known one, or the first of so many."""
    name = mistake.__name__
    for seed in dict.fromkeys([known_seeds().get(name, 0), *range(seeds)]):
        if _is_found_only_with(mistake, is_found, seed):
            _found.append((name, seed))
            return seed
    pytest.fail(f"{name} survived {seeds} seeds")


def _is_found_only_with(mistake: Mistake, is_found: Callable[..., object], *seed: int) -> bool:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_state, "is_planted", True)
        mistake(patch)
        if not is_found(*seed):
            return False
    if finding := is_found(*seed):
        run = f"Seed {seed[0]}" if seed else "The run"
        pytest.fail(f"{run} also fails without {mistake.__name__}: {finding!r}")
    return True


def shared(run: Callable[..., Any]) -> Callable[..., Any]:
    """Let the controls and tests of a file share the result of equal runs without a mistake.

    The result must depend only on the arguments, so all callers need the same fixtures.
    """
    results = {}

    @wraps(run)
    def run_once(*arguments: object) -> Any:
        if _state.is_planted:
            return run(*arguments)
        key = repr(arguments)
        if key not in results:  # the arguments are kept, because the key may have their addresses
            results[key] = run(*arguments), arguments
        return results[key][0]

    return run_once


def replacing(owner: object, name: str, wrong: object) -> Mistake:
    """Return the mistake that replaces one attribute."""

    def mistake(patch: pytest.MonkeyPatch) -> None:
        patch.setattr(owner, name, wrong)

    mistake.__name__ = f"a_wrong_{name}"
    return mistake


def fails(
    run: Callable[..., object], *errors: type[BaseException], match: str = ""
) -> Callable[..., str]:
    """Turn a run that raises into an `is_found`, which returns the error as a text.

    errors: those that count; `AssertionError` by default.
    match: a pattern for their message. Other errors are raised.
    """
    expected = errors or (AssertionError,)

    def is_found(*seed: int) -> str:
        try:
            run(*seed)
        except expected as error:
            if not re.search(match, str(error)):
                raise
            return repr(error)
        return ""

    return is_found


# ---- the plugin


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--renew-seeds", action="store_true", help=f"write {KNOWN.name} anew")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    try:
        return (yield)
    finally:
        item.user_properties += [("seed", found) for found in _found]
        _found.clear()


def pytest_terminal_summary(terminalreporter: TerminalReporter, config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):  # a worker of xdist knows only its own share
        return
    known = known_seeds()
    found = dict(
        value
        for report in terminalreporter.stats.get("passed", [])
        for name, value in report.user_properties
        if name == "seed"
    )
    stale = sorted(name for name, seed in found.items() if known.get(name) != seed)
    if config.getoption("--renew-seeds"):
        gone = known.keys() - found.keys() - _defined_names()
        kept = sorted(row for row in (known | found).items() if row[0] not in gone)
        KNOWN.write_text(_HEAD + "".join(f"{name} {seed}\n" for name, seed in kept))
        added = len(found.keys() - known.keys())
        terminalreporter.write_line(
            f"Known seeds: {len(stale) - added} renewed, {added} added, {len(gone)} removed,"
            f" {len(kept) - len(stale)} unchanged."
        )
    elif stale:
        terminalreporter.write_line(
            f"These mistakes had to be searched for, which ./tools/seeds ends: {', '.join(stale)}"
        )


def _defined_names() -> set[str]:
    """The source says which mistakes still exist. A run cannot, since it may leave some out."""
    source = "".join(path.read_text("utf-8") for path in KNOWN.parent.rglob("*.py"))
    return set(re.findall(r"\b(?:def|class) (\w+)", source))
