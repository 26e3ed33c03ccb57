"""The encoding of states of projections and aggregates.

States are stored as JSON if possible, so that SQL and other programs can read them. Otherwise they
are stored in the format of stream processors' states, which also supports keys of any type, tuples,
sets, times and exact numbers. A state is refused if readers would not get it back equal and with
the same types.
"""

from __future__ import annotations

import json
from typing import Any, Final

from aegis_cluster.errors import UnsupportedPayload
from aegis_cluster.wire.payload import to_json

BYTES_AS_TEXT: Final = "\\x"
"""Begins the hexadecimal digits of such bytes in PostgreSQL, whose columns have one type."""


def packed(state: Any, name: str) -> str | bytes:
    """Encode a state as JSON text if possible, else as bytes.

    name: describes the state in errors.

    Raises `UnsupportedPayload`.
    """
    try:
        return to_json(state, name, same_types=True).decode()
    except UnsupportedPayload:
        return _packed(state, name)


def _packed(state: Any, name: str) -> bytes:
    from aegis_cluster.wire.values import pack_without_models  # few states need it

    try:
        return pack_without_models(state)
    except UnsupportedPayload as error:
        raise UnsupportedPayload(f"{name} is not kept. {error}") from error


def unpacked(kept: str | bytes) -> Any:
    """Decode a state that `packed` has encoded."""
    if isinstance(kept, str) and kept.startswith(BYTES_AS_TEXT):
        kept = bytes.fromhex(kept.removeprefix(BYTES_AS_TEXT))
    if isinstance(kept, str):
        return json.loads(kept)
    from aegis_cluster.wire.values import unpack

    return unpack(kept)
