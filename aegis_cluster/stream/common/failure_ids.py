"""Names the failures of a processor, so that `aegis stream skip` can pass over one of them.

An id is the same when the failure repeats after a restart, wherever batches end then.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition

_ID: Final = re.compile(r"(?P<topic>[^/]+)/[0-9]+@[0-9]+|result-[0-9a-f]{12}")


def record_id(source: TopicPartition, offset: int) -> str:
    return f"{source}@{offset}"


def result_id(*parts: object) -> str:
    """Return the id of a window, a timer or a row, which no single record stands for."""
    return f"result-{blake2b(ascii(parts).encode(), digest_size=6).hexdigest()}"


def topic_in(failure_id: str) -> str | None:
    """Return the topic in the id of a record; "" for a result, and None if it is no id."""
    found = _ID.fullmatch(failure_id)
    return None if found is None else found["topic"] or ""


def how_to_skip(application_id: str, failure_id: str) -> str:
    return (
        f"To continue without it, run `aegis stream skip {application_id} {failure_id}`. To skip"
        " all failures, choose on_error='skip' or 'dead_letter'."
    )
