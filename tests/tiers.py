"""Gives each test one tier, by its marks, and lets `--tier` choose among them.

A mark may say what its test needs, as those of `tests.needs` do. Without that, the test is skipped.
In a tier that was asked for, a skip is a failure, so that no check vanishes unnoticed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

import pytest

if TYPE_CHECKING:
    from collections.abc import Generator

BASE = "base"
TIERS = (BASE, "versions", "system", "clients", "databases", "mistakes", "processes", "simulation")
"""A test with several of these marks is in the first tier; one without any is in the base."""
_DOES_NOT_APPLY = "does not apply: "


def tier_of(item: pytest.Item) -> str:
    marks = {mark.name for mark in item.iter_markers()}
    return next((tier for tier in TIERS if tier in marks), BASE)


def does_not_apply(reason: str) -> NoReturn:
    """Skip a test that has no meaning here, whatever is installed."""
    pytest.skip(_DOES_NOT_APPLY + reason)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier", action="append", choices=TIERS, help="run only this tier; may be repeated"
    )


def pytest_configure(config: pytest.Config) -> None:
    for tier in TIERS:
        config.addinivalue_line("markers", f"{tier}: the test's tier, see docs/development.md")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if chosen := config.getoption("--tier"):
        config.hook.pytest_deselected(items=[one for one in items if tier_of(one) not in chosen])
        items[:] = [one for one in items if tier_of(one) in chosen]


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
