"""Mixes files whose tests mostly wait with files whose tests compute.

In alphabetical order, all workers reach the folders with servers and real nodes at the same time,
and the cores are idle while they wait.
"""

from __future__ import annotations

from itertools import groupby

import pytest

WAITING = {"processes", "databases", "clients", "system"}
"""The marks of tests that wait for other processes."""
SHARING_SERVERS = ("tests/engine/", "tests/stream/views/dialects/")
"""The files of these folders stay together, because their servers stop when a worker leaves."""
WAITING_ENDS_AT = 0.9
"""The last files should be short ones, so that the workers end together."""


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not hasattr(config, "workerinput"):
        return
    waiting, computing = [], []
    for _, members in groupby(items, _group_of):
        group = list(members)
        marks = {mark.name for item in group for mark in item.iter_markers()}
        (waiting if marks & WAITING else computing).append(group)
    placed = [
        (end * number / len(groups), group)
        for groups, end in ((waiting, WAITING_ENDS_AT), (computing, 1))
        for number, group in enumerate(groups)
    ]
    items[:] = [item for _, group in sorted(placed, key=lambda row: row[0]) for item in group]


def _group_of(item: pytest.Item) -> str:
    file = item.nodeid.partition("::")[0]
    return next(filter(file.startswith, SHARING_SERVERS), file)
