"""What the generative tests of all kinds of parts share: seeds, rollouts, and lists of options."""

import dataclasses
import inspect
import os
import random
import typing
from typing import Literal, NamedTuple

import pytest


class Rollout(NamedTuple):
    """The circumstances in which an edit is deployed.

    old_version: how it ends. A rolling one is still running when the new version starts.
    is_busy: input arrives all the while.
    has_expired_input: the beginning of the input is gone.
    rolls_back: the old version is deployed again afterwards.
    """

    old_version: Literal["stopped", "killed", "rolling"]
    is_busy: bool
    has_expired_input: bool
    rolls_back: bool

    @classmethod
    def draw(cls, chance: random.Random):
        return cls(
            chance.choice(["stopped", "killed", "rolling"]),
            is_busy=chance.random() < 0.5,
            has_expired_input=chance.random() < 0.4,
            rolls_back=chance.random() < 0.3,
        )


def seeds(count):
    """Give a test the argument `seed`: the first ones, or those that the environment names."""
    first, _, last = os.environ.get("AEGIS_EDIT_SEEDS", f"0:{count}").partition(":")
    return pytest.mark.parametrize("seed", range(int(first), int(last)))


def options_of(*owners):
    """Return "Owner.option" for each parameter of these classes and functions, also for those in
    a `**options: Unpack[...]`."""
    return {f"{owner.__qualname__}.{name}" for owner in owners for name in _parameters(owner)}


def _parameters(owner):
    if typing.is_typeddict(owner):
        return [*owner.__annotations__]
    if dataclasses.is_dataclass(owner):
        return [item.name for item in dataclasses.fields(owner) if item.init]
    function = inspect.unwrap(owner.__init__ if isinstance(owner, type) else owner)
    names = []
    for name, parameter in inspect.signature(function).parameters.items():
        annotation = str(parameter.annotation)
        if annotation.startswith("Unpack["):
            keywords = annotation.removeprefix("Unpack[").removesuffix("]")
            names += _parameters(function.__globals__[keywords])
        elif name not in ("self", "cls"):
            names.append(name)
    return names


def check_options(options, *, drawn, without_effect):
    """Demand that each option is drawn as an edit, or has a reason why state does not depend on it.

    without_effect: the reasons, by option.
    """
    assert sorted(options - {*drawn, *without_effect}) == [], "Draw these, or give a reason."
    assert sorted({*drawn, *without_effect} - options) == [], "These options do not exist."
    assert sorted({*drawn} & {*without_effect}) == [], "These are listed twice."
    assert all(without_effect.values())
