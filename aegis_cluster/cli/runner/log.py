"""The log of a long-running command: each line has the time, level, process, job and logger."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, Final

from aegis_cluster.basics.text.json_log import json_line
from aegis_cluster.basics.text.printable import escape_controls, escape_controls_in_lines
from aegis_cluster.client.subscriptions.hooks import add_job_hook
from aegis_cluster.client.subscriptions.job import CURRENT_JOB
from aegis_cluster.host import python_internals

log = logging.getLogger(__name__)


class LineFormatter(logging.Formatter):
    """Formats records, and escapes control characters, which a message may have brought."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        moment = datetime.fromtimestamp(record.created, UTC).astimezone()
        where = f"{record.process} {getattr(record, 'aegis_job', '')}".strip()
        stamp = moment.isoformat(timespec="milliseconds")
        return escape_controls(
            f"{stamp} {record.levelname} [{where}] {record.name}: {record.message}"
        )

    def format(self, record: logging.LogRecord) -> str:
        return escape_controls_in_lines(super().format(record))


class JsonFormatter(logging.Formatter):
    """Formats each record as one object."""

    def format(self, record: logging.LogRecord) -> str:
        job = getattr(record, "aegis_job", "") or None
        fields = {"process": record.process, "job": job, "source": record.name}
        return json_line(record.created, record.levelname, super().format(record), **fields)


FORMATS: Final = {"text": LineFormatter, "json": JsonFormatter}


@contextmanager
def prepared_logging(level: str | None, form: str = "text") -> Iterator[None]:
    """Set the defaults for a block, before the application's code can choose others."""
    make = logging.getLogRecordFactory()
    level_before = logging.root.level
    last_resort = logging.lastResort

    def with_job(*arguments: Any, **options: Any) -> logging.LogRecord:
        record = make(*arguments, **options)
        job = CURRENT_JOB.get()
        record.aegis_job = "" if job is None or job.has_ended else str(job)
        return record

    logging.setLogRecordFactory(with_job)
    logging.root.setLevel(level or logging.INFO)
    logging.lastResort = logging.StreamHandler()
    logging.lastResort.setFormatter(FORMATS[form]())
    try:
        yield
    finally:
        logging.root.setLevel(level_before)
        logging.lastResort = last_resort


def finish_logging(level: str | None, form: str = "text") -> None:
    """Log to standard error, unless the application has set up handlers or formats by now."""
    logging.basicConfig()
    for handler in logging.root.handlers:
        if handler.formatter is not None and python_internals.has_basic_format(handler.formatter):
            handler.setFormatter(FORMATS[form]())
    if level is not None:
        logging.root.setLevel(level)
    if log.isEnabledFor(logging.DEBUG):
        add_job_hook(_logged)


@contextmanager
def _logged(message: Any) -> Iterator[None]:
    log.debug("Attempt %d begins.", message.delivery_count)
    begun = time.monotonic()
    yield
    log.debug("It is done after %.3f s.", time.monotonic() - begun)
