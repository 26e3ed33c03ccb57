"""Names that are derived from other names, for changelogs, folders and leases.

A user's name may have the full length that `limits` allows, so a name derived from it may be too
long. It is then shortened to its beginning and its ending, with a digest of the beginning between
them, so that different names stay different.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from aegis_cluster.errors import invariant

_DIGEST_BYTES: Final = 8


def bounded_name(beginning: str, ending: str = "", *, bytes_max: int) -> str:
    """Join two parts to a name of at most `bytes_max` bytes in UTF-8. The ending is never
    shortened."""
    whole = beginning + ending
    if len(whole.encode()) <= bytes_max:
        return whole
    digest = blake2b(beginning.encode(), digest_size=_DIGEST_BYTES).hexdigest()
    kept = bytes_max - len(f"-{digest}{ending}".encode())
    invariant(kept > 0, "a name's ending leaves space for its beginning", ending=ending)
    return f"{beginning.encode()[:kept].decode(errors='ignore')}-{digest}{ending}"


def is_pattern(text: str) -> bool:
    """Whether an entry in a subscriber's topics is a pattern, and not a name."""
    return "*" in text or "?" in text or "[" in text
