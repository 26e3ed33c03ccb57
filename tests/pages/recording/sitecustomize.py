"""Notes the warnings and errors that a page's processes log. Python imports it at each start.

A program that has not configured logging prints them without their level, so its output alone does
not tell them from other text.
"""

import json
import logging
import os

_make_record = logging.getLogRecordFactory()
_PATH = os.environ["PAGE_WARNINGS"]


def _noted(*arguments, **options):
    record = _make_record(*arguments, **options)
    if (record.levelno or 0) >= logging.WARNING:
        with open(_PATH, "a", encoding="utf-8") as file:
            file.write(json.dumps([record.name, record.getMessage()]) + "\n")
    return record


logging.setLogRecordFactory(_noted)
