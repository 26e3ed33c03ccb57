"""The failure of work that runs in the background of an `async with` block.

The rule it protects: such a failure is logged immediately, shows in the state of the work, and is
raised at the end of the block unless a call has raised it before.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    import logging


class FirstError:
    """Holds the first error of one unit of work.

    reason: a sentence about it, or "".
    unseen: a shared set, which contains this object while no call has raised its error.
    """

    def __init__(
        self, name: str, log: logging.Logger, unseen: dict[FirstError, None] | None = None
    ) -> None:
        self.name = name
        self.error: BaseException | None = None
        self.reason = ""
        self.on_change: Callable[[FirstError], object] = lambda _: None
        self.happened = asyncio.Event()
        self.logged: list[BaseException] = []
        """The errors that it has logged since the work began."""
        self._log = log
        self.unseen = {} if unseen is None else unseen

    def report(self, error: BaseException) -> None:
        """Note the error that has ended the work."""
        is_ours = isinstance(error, AegisError)
        reason = f"{self.name} has stopped: {error if is_ours else repr(error)}"
        reason = " ".join([reason, *getattr(error, "__notes__", ())])
        if not _is_logged(error):  # by the work within this one
            self.logged.append(error)
            _LOGGING[self] = None
            trace = error.crash if isinstance(error, AegisError) else error
            self._log.error("%s", reason, exc_info=trace, extra={"is_raised": True})
        if self.error is None:
            self.error = error
            self.reason = reason
            self.unseen[self] = None
            self.happened.set()
            self.on_change(self)

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Report the error of a call that runs for ever, whose task nobody may await."""
        self.clear()
        try:
            yield
        except Exception as error:
            self.report(error)
            raise

    def check(self) -> None:
        """Raise the error, if there is one."""
        self.dismiss()
        if self.error is not None:
            raise self.error

    def dismiss(self) -> None:
        """Note that the application knows of the error."""
        self.unseen.pop(self, None)

    def raised(self, error: BaseException) -> None:
        """Note that a call raises an error, which may be this one."""
        if error is self.error:
            self.dismiss()

    def clear(self) -> None:
        """Forget the error, because the work runs again."""
        self.dismiss()
        self.error = None
        self.reason = ""
        self.logged = []
        self.happened.clear()
        self.on_change(self)


_LOGGING: Final[weakref.WeakKeyDictionary[FirstError, None]] = weakref.WeakKeyDictionary()
"""The `FirstError` objects that have logged an error."""


def _is_logged(error: BaseException) -> bool:
    failures = filter(None, (reference() for reference in _LOGGING.keyrefs()))
    return any(error is logged for failure in failures for logged in failure.logged)


def caused_by(crash: BaseException, error: AegisError) -> AegisError:
    """Return the error that stands for a crash, whose traceback a `FirstError` then logs."""
    error.__cause__ = crash
    error.crash = crash
    return error


@contextmanager
def suppress_failure_logs(log: logging.Logger) -> Iterator[None]:
    """Keep failures out of a log, for a command that ends with the error of its work."""

    def is_news(record: logging.LogRecord) -> bool:
        return not getattr(record, "is_raised", False)

    log.addFilter(is_news)
    try:
        yield
    finally:
        log.removeFilter(is_news)


def raise_unreported(raised: object, *failures: FirstError) -> None:
    """Raise the first error that nobody has seen.

    raised: the block's own exception, which wins.
    """
    unseen = [failure for failure in failures if failure in failure.unseen]
    for failure in unseen:
        failure.dismiss()
    if unseen and raised is None:
        unseen[0].check()
