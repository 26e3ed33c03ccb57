"""Loads variables of users' modules (MODULE:VARIABLE), and reports errors of users' code."""

from __future__ import annotations

import atexit
import gc
import importlib
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.basics.text.user_traceback import user_code_location
from aegis_cluster.cli.app import DEBUG_VARIABLE, CommandFailed
from aegis_cluster.databases.errors import is_driver_error
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.stream import StreamProcessor


def load_variable(target: str, *, example: str, kind: type[Any] | None = None) -> Any:
    """The value of a variable. The current directory is searched first. Raises `BadParameter`.

    kind: a module alone stands for its only variable of this class.
    """
    module_name, _, variable = target.partition(":")
    module_name = module_name.removesuffix(".py")
    if not module_name or not (variable or kind):
        raise click.BadParameter(f'"{target}" is not like "{example}"')
    sys.path.insert(0, os.getcwd())
    if module_name.startswith("."):
        raise click.BadParameter(f"{module_name} is relative; name the module from the top")
    atexit.unregister(gc.freeze)  # see `main`; this code may rely on its finalizers
    with users_code(module_name):
        try:
            module = importlib.import_module(module_name)
        except ModuleNotFoundError as error:
            raise click.BadParameter(f"there is no module {error.name}") from error
    if kind is not None and not variable:
        found = {id(value): name for name, value in vars(module).items() if isinstance(value, kind)}
        if len(found) != 1:
            names = [f"{module_name}:{name}" for name in found.values()] or [example]
            raise click.BadParameter(
                f"name a variable of {module_name}, as in {' or '.join(names)}"
            )
        (variable,) = found.values()
    if not hasattr(module, variable):
        raise click.BadParameter(f"{module_name} has no {variable}")
    return getattr(module, variable)


@contextmanager
def users_code(name: str) -> Iterator[None]:
    """Run a user's code. Its own errors become `CommandFailed`; an `AegisError` stays."""
    try:
        yield
    except (AegisError, click.ClickException) as error:
        if is_driver_error(error):  # its SQL has failed, which is no wrong usage of the command
            raise CommandFailed(str(error)) from error
        raise
    except Exception as error:
        cause: Exception = error
        while isinstance(cause, ExceptionGroup):
            cause = cause.exceptions[0]
        if isinstance(cause, AegisError):
            raise cause from None
        notes = "".join(f" {note}" for note in getattr(cause, "__notes__", ()))
        raise CommandFailed(
            f"{name} failed with {type(cause).__name__}: {cause}{user_code_location(cause)}.{notes}"
            f" {DEBUG_VARIABLE}=1 shows the traceback."
        ) from error


def processor_maker(target: str) -> Callable[[StreamingEngine | None], StreamProcessor]:
    """Return a function that makes the processor for an engine. Raises `BadParameter`."""
    from aegis_cluster.stream import StreamProcessor

    loaded = load_variable(target, example="metrics:processor", kind=StreamProcessor)
    if not isinstance(loaded, StreamProcessor) and not callable(loaded):
        kind = type(loaded).__name__
        raise click.BadParameter(f"{target} is {kind}, not a StreamProcessor or a function")

    def make(engine: StreamingEngine | None) -> StreamProcessor:
        processor = loaded
        if not isinstance(processor, StreamProcessor):
            with users_code(target):
                processor = loaded(engine)
        if not isinstance(processor, StreamProcessor):
            raise click.BadParameter(
                f"{target} returns {type(processor).__name__}, not a StreamProcessor"
            )
        return processor

    return make
