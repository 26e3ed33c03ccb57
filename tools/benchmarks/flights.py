"""Real records for the benchmarks: flights from New York, of the public data set nycflights13.

They are those of the tests, or of the file that `AEGIS_FLIGHTS` names.
"""

from __future__ import annotations

import csv
import gzip
import itertools
import os
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from tools.benchmarks.system import Record

SAMPLE: Final = Path(__file__).parents[2] / "tests" / "data" / "flights-sample.csv.gz"
LATE_MINUTES: Final = 30


def file() -> Path:
    return Path(os.getenv("AEGIS_FLIGHTS", SAMPLE))


@cache
def flights() -> list[dict[str, Any]]:
    """The rows of the file, with numbers, text and None."""
    with gzip.open(file(), "rt", encoding="utf-8") as text:
        rows = csv.DictReader(text)
        return [{name: _value(cell) for name, cell in row.items()} for row in rows]


def _value(cell: str) -> int | str | None:
    if cell == "NA":
        return None
    return int(cell) if cell.lstrip("-").isdigit() else cell


def records(count: int) -> list[Record]:
    """Flights as JSON. The key is the aircraft, if it is known; late flights have a header."""
    return list(map(_record, itertools.islice(itertools.cycle(flights()), count)))


def dicts(count: int) -> list[Record]:
    """The same records, with values that are not encoded yet."""
    return [(key, msgspec.json.decode(value), headers) for key, value, headers in records(count)]


def _record(flight: dict[str, Any]) -> Record:
    delay = flight["dep_delay"] or 0
    headers = {"late": str(delay)} if delay > LATE_MINUTES else None
    return flight["tailnum"], msgspec.json.encode(flight), headers
