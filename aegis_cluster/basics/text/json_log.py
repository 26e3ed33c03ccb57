"""The lines of a log in JSON, for programs that collect logs."""

from __future__ import annotations

import json
from datetime import UTC, datetime


def json_line(at_s: float, level: str, message: str, **fields: object) -> str:
    """One event as one line of ASCII, also if its message has a traceback."""
    return json.dumps({"time": stamp(at_s), "level": level.lower(), **fields, "message": message})


def stamp(at_s: float) -> str:
    moment = datetime.fromtimestamp(at_s, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
