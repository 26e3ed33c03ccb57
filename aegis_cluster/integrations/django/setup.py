"""Sets up a process of `aegis_worker`, so that tasks see what a management command sees."""

from __future__ import annotations

import logging
import runpy
import sys
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

import django
from django.apps import apps
from django.core import checks
from django.utils.module_loading import module_has_submodule

if TYPE_CHECKING:
    from collections.abc import Mapping

is_repeating = False
"""Whether this process runs `manage.py` only for its setup."""

log = logging.getLogger(__name__)


class CommandReached(BaseException):
    """Ends `manage.py` at the point at which its command would begin to work."""


def command_line(command: str) -> dict[str, Any]:
    """Describe how this process was started. Empty unless that was for this command: another
    program that calls it may do anything before, and must not run again."""
    main = sys.modules["__main__"]
    module = getattr(main.__spec__, "name", None)
    file = getattr(main, "__file__", None)
    if sys.argv[1:2] != [command] or not (module or file):
        return {}
    return {"module": module, "file": file, "words": sys.argv}


def set_up(started_by: Mapping[str, Any], *, skip_checks: bool) -> None:
    """Set Django up in a worker's process, and import its tasks.

    started_by: the parent's `command_line`.
    """
    if started_by:
        _repeat(**started_by)
    if not apps.ready:
        django.setup()
    if not skip_checks:
        checks.run_checks()  # for what they import, such as the URLconf; the parent reports them
    _import_tasks()


def _repeat(module: str | None, file: str, words: list[str]) -> None:
    """`manage.py` may patch libraries, or make the settings."""
    global is_repeating
    own_words = sys.argv
    sys.argv = words
    is_repeating = True
    try:
        with suppress(CommandReached):
            if module:
                runpy.run_module(module, run_name="__main__", alter_sys=True)
            else:
                runpy.run_path(file, run_name="__main__")
    finally:
        is_repeating = False
        sys.argv = own_words


def _import_tasks() -> None:
    """A module may connect signals for other tasks. One that fails may be made for Celery."""
    for app in apps.get_app_configs():
        if module_has_submodule(app.module, "tasks"):
            try:
                import_module(f"{app.name}.tasks")
            except Exception:
                log.exception("%s.tasks cannot be imported, so its tasks will fail.", app.name)
