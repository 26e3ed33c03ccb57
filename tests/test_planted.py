"""Every planted mistake still fits the source, also those that only the tier `release` plants."""

from __future__ import annotations

import importlib
import inspect
import re
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.planted import assert_found, replacing, shared

ROOT = Path(__file__).parents[1]
MODULES = [
    ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for path in sorted(ROOT.glob("tests/**/*.py"))
    if path.stem.endswith("mistakes") or re.search(rb'"mistake"[,)]', path.read_bytes())
]
"""The modules that define mistakes for others, or have a test with the parameter `mistake`."""


def mistakes_of(module):
    """Yield each function that takes only a patch, if the module or a case of a test has it."""
    values = list(vars(module).values())
    for function in filter(inspect.isfunction, vars(module).values()):
        for mark in getattr(function, "pytestmark", ()):
            if mark.name == "parametrize" and mark.args[0] == "mistake":
                values += mark.args[1]
    for function in dict.fromkeys(filter(inspect.isfunction, values)):
        takes_a_patch = [*inspect.signature(function).parameters] in (["patch"], ["monkeypatch"])
        if takes_a_patch and not function.__name__.startswith("test_"):
            yield function


@cache
def words_in(module):
    return set(re.findall(r"\w+", inspect.getsource(module)))


@cache
def assigned_in(module):
    """Return the attributes that the mistakes of a module add, which have no underscore."""
    return set(re.findall(r"\bself\.([a-z]\w*) = ", inspect.getsource(module)))


def words_around(owner):
    """Return all words in the modules of a class, its bases and its subclasses."""
    family = (*owner.__mro__, *type.__subclasses__(owner))
    ours = (kind for kind in family if kind.__module__.startswith(("aegis_", "chaos", "tests")))
    return set().union(*(words_in(inspect.getmodule(kind)) for kind in ours))


class CheckedPatch(pytest.MonkeyPatch):
    """Also refuses a wrong method that would fail only when it is called."""

    def setattr(self, owner, name, *value, raising=True):
        if inspect.isclass(owner) and owner.__module__.startswith("aegis_cluster"):
            used = set() if raising else {name}
            if inspect.isfunction(value[0]):
                used.update(re.findall(r"\bself\.((?!__)\w+)", inspect.getsource(value[0])))
                used -= assigned_in(inspect.getmodule(value[0]))
            missing = used - words_around(owner)
            assert not missing, f"{owner.__name__} no longer has {missing}"
        super().setattr(owner, name, *value, raising=raising)


@pytest.mark.parametrize("module", MODULES)
def test_the_mistakes_of_a_module_can_be_planted(module):
    for mistake in mistakes_of(importlib.import_module(module)):
        with CheckedPatch.context() as patch:
            mistake(patch)


def test_a_mistake_that_uses_a_renamed_attribute_is_refused():
    from aegis_cluster.testing.world import World

    with CheckedPatch.context() as patch, pytest.raises(AssertionError, match="no longer has"):
        replacing(World, "close", lambda self: self.no_such_attribute)(patch)


def test_only_runs_without_a_mistake_are_shared():
    program = SimpleNamespace(is_wrong=False)
    runs = []

    @shared
    def run(seed):
        runs.append((seed, program.is_wrong))
        return program.is_wrong

    for seed in (0, 0, 1):
        assert_found(replacing(program, "is_wrong", True), run, [seed])
    assert runs == [(0, True), (0, False), (0, True), (1, True), (1, False)]
