"""`aegis group` and `aegis explain` handle unusual names and numbers from users."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

import pytest

from aegis_cluster import GroupDescription, Offset
from aegis_cluster.cli.app import run
from aegis_cluster.errors import OffsetOutOfRange, RequestTimeout
from aegis_cluster.monitoring import lookup
from aegis_cluster.monitoring.explain import gather
from aegis_cluster.monitoring.explain.findings import Explanation, Finding

if TYPE_CHECKING:
    from tests.cli.fake_engine import FakeEngine

RED = "\x1b[31mred"


class Group:
    """A group whose name has control characters and whose topic has 5 messages."""

    async def describe(self) -> GroupDescription:
        return GroupDescription(RED, "empty", 1, "node-1", (), {})

    async def reset(self, _to: Offset, _topics: object) -> NoReturn:
        raise OffsetOutOfRange("orders/0 holds offsets 0 to 5.")


@pytest.fixture(autouse=True)
def group(engine: FakeEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "group", lambda _: Group(), raising=False)


@pytest.mark.parametrize(
    ("number", "time"),
    [("20261222", "2026-12-22"), ("1798000000", "2026-12-23T04:26:40Z"), ("20261399", None)],
)
def test_an_invalid_offset_is_refused_with_the_time_it_may_mean(
    number: str, time: str | None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["group", "reset", "billing", "--to", number, "--yes"]) == 1
    said = capsys.readouterr().err
    assert f"write {time}." in said if time else said.endswith("0 to 5.\n")


@pytest.mark.parametrize("command", [["group", "describe", "x"], ["explain", "group", "x"]])
def test_control_characters_in_group_names_are_escaped(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], command: list[str]
) -> None:
    async def explain(*_: Any) -> Explanation:
        return Explanation("group", RED, (Finding("idle", f"Group {RED}", f"Do {RED}"),))

    async def unavailable(*_: Any) -> NoReturn:
        raise RequestTimeout("No coordinator answers.")

    monkeypatch.setattr(gather, "group", explain)
    monkeypatch.setattr(lookup, "take", unavailable)
    assert run(command) == 0
    said = capsys.readouterr().out
    assert "\x1b" not in said
    assert "red" in said
