"""One Ctrl-C ends a command, also where Python or a library would drop the exception."""

from __future__ import annotations

import asyncio
import gc
import importlib
import signal
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress

import pytest

from aegis_cluster.cli import connection
from aegis_cluster.cli.app import run
from aegis_cluster.cli.loading import users_code


def ctrl_c(*_: object) -> None:
    signal.raise_signal(signal.SIGINT)


def in_weakref_callback() -> None:
    weakref.finalize(set(), ctrl_c)


def in_finalizer() -> None:
    type("Dropped", (), {"__del__": ctrl_c})()


def in_class_creation() -> None:
    type("Model", (), {"field": type("Field", (), {"__set_name__": ctrl_c})()})


def in_users_module() -> None:
    with users_code("shop"):
        in_class_creation()


def in_c_module() -> None:
    with suppress(BaseException):  # as Cython does while it registers its types
        ctrl_c()


@pytest.mark.parametrize("place", [in_weakref_callback, in_class_creation, in_c_module])
def test_while_the_command_is_imported(
    place: Callable[[], None], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(name: str) -> object:
        monkeypatch.setattr(importlib, "import_module", load)
        place()
        return load(name)

    load = importlib.import_module
    monkeypatch.setattr(importlib, "import_module", interrupted)
    assert run(["consume", "--help"]) == 130
    assert not "".join(capsys.readouterr()).strip()


@pytest.mark.parametrize(
    "place", [in_weakref_callback, in_finalizer, in_class_creation, in_users_module]
)
def test_while_the_command_runs(
    place: Callable[[], None], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted() -> None:
        place()
        pytest.fail("it went on")

    monkeypatch.setattr(connection, "load_streaming_config", interrupted)
    assert run(["consume", "t"]) == 130
    assert not "".join(capsys.readouterr()).strip()


def test_while_the_event_loop_is_made(monkeypatch: pytest.MonkeyPatch, recwarn) -> None:
    complaints: list[object] = []
    gc.collect()
    recwarn.clear()  # of what earlier tests have left
    monkeypatch.setattr(sys, "unraisablehook", complaints.append)
    monkeypatch.setattr(asyncio.SelectorEventLoop, "_make_self_pipe", ctrl_c)
    assert run(["topic", "list", "--bootstrap", "tcp://127.0.0.1:1"]) == 130
    gc.collect()
    assert (complaints, recwarn.list) == ([], [])
