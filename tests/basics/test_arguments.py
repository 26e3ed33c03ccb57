"""The errors for invalid arguments of a call name the argument and a remedy."""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple

import pytest

from aegis_cluster import TopicConfig
from aegis_cluster.basics import arguments
from aegis_cluster.basics.text.suggestions import iterable_hint
from aegis_cluster.errors import ConfigError, Misuse


class Frame:
    """A table whose text has several lines and whose iteration gives the names of its columns."""

    def __iter__(self) -> Any:
        return iter(["id", "amount"])

    def iterrows(self) -> Any:
        return iter([])

    def __repr__(self) -> str:
        return "   id  amount\n0   1       2"


class Row(NamedTuple):
    number: int


@pytest.mark.parametrize("value", [[1], (1,), {1}, iter([1]), (n for n in [1]), {"a": 1}.keys()])
def test_collections_are_accepted_as_many_values(value: Any) -> None:
    assert arguments.iterable(value, "messages", "give a list") is value


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        ("abc", "give a list"),
        (5, "give a list"),
        ({"a": 1}, "give a list"),
        (Row(1), "give a list"),
        (Frame(), iterable_hint(Frame())),
    ],
)
def test_a_single_value_is_refused_where_many_are_needed(value: Any, hint: str) -> None:
    with pytest.raises(Misuse) as refused:
        arguments.iterable(value, "messages", "give a list")
    assert str(refused.value).startswith("messages is ")
    assert str(refused.value).endswith(f"; {hint}.")
    assert "\n" not in str(refused.value)


def test_an_argument_that_was_not_awaited_is_refused_with_a_hint() -> None:
    async def name() -> str:
        return "t"

    async def refused() -> str:
        later = asyncio.ensure_future(name())
        with pytest.raises(Misuse) as found:
            arguments.name(later)
        await later
        return str(found.value)

    assert asyncio.run(refused()).endswith("; await it first.")


@pytest.mark.parametrize("key", ["cleanup", "compression", "kind"])
def test_a_setting_with_invalid_unicode_is_named(key: str) -> None:
    with pytest.raises(ConfigError, match=key):
        TopicConfig(**{key: "x\udcff"})
