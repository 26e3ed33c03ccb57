"""Gives each test one tier, by its marks or its file, and lets `--tier` choose among them.

A mark may say what its test needs, as those of `tests.needs` do. Without that, the test is skipped.
In a tier that was asked for, a skip is a failure, so that no check vanishes unnoticed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

import pytest

from tests import base

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

BY_MARK = (
    "kubernetes", "versions", "release", "system", "clients", "databases", "mistakes", "processes",
    "simulation",
)  # fmt: skip
"""A test with several of these marks is in the first tier."""
BY_FILE = {
    "static": {
        *(f"tests/test_{name}.py" for name in ("architecture", "docs")),
        *(f"tests/pages/test_{name}.py" for name in ("faq", "help", "limits", "links", "types")),
        "tests/pages/test_reference.py",
    },
    "base": base.FILES,
}
"""These tiers start quickly, because they collect no other files."""
OTHERWISE = "unit"
TIERS = (*BY_FILE, *BY_MARK, OTHERWISE)
_DOES_NOT_APPLY = "does not apply: "


def tier_of(item: pytest.Item) -> str:
    marks, file = {mark.name for mark in item.iter_markers()}, item.nodeid.partition("::")[0]
    if "base" in marks and file in base.FILES:
        return "base"
    by_mark = [tier for tier in BY_MARK if tier in marks]
    by_file = [tier for tier, files in BY_FILE.items() if file in files]
    return (by_mark or by_file or [OTHERWISE])[0]


def does_not_apply(reason: str) -> NoReturn:
    """Skip a test that has no meaning here, whatever is installed."""
    pytest.skip(_DOES_NOT_APPLY + reason)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier", action="append", choices=TIERS, help="run only this tier; may be repeated"
    )


def pytest_configure(config: pytest.Config) -> None:
    for tier in ("base", *BY_MARK):
        config.addinivalue_line(
            "markers", f"{tier}: the test's tier, see docs/internals/development.md"
        )
    if config.getoption("--tier") == ["base"]:
        base.hide_other_libraries()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    chosen = config.getoption("--tier")
    if not chosen or not set(chosen) <= BY_FILE.keys():
        return None
    files = (f"{config.rootpath}/{file}/" for tier in chosen for file in BY_FILE[tier])
    return None if any(file.startswith(f"{collection_path}/") for file in files) else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        item.user_properties.append(("tier", tier_of(item)))  # for the times in the JUnit report
    if chosen := config.getoption("--tier"):
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in chosen])
        items[:] = [item for item in items if tier_of(item) in chosen]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    for mark in item.iter_markers():
        if "is_there" in mark.kwargs and not mark.kwargs["is_there"]():
            pytest.skip(f"it needs {mark.kwargs['needs']}")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _without_skip((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _without_skip((yield), collector.config)


def _without_skip(report, config: pytest.Config):
    if report.skipped and config.getoption("--tier") and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(_DOES_NOT_APPLY):
            report.outcome = "failed"
            report.longrepr = (
                f"This test cannot run: {reason.rstrip('.')}. `./tools/test --install` with the"
                " name of its tier installs what it can."
            )
    return report
