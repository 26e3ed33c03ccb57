"""Makes tokens, and checks them.

The rule it protects: a token is never stored, and never sent to a node. It is random and long, so
one plain hash is enough.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from typing import Final

from aegis_cluster.wire.messages.tokens import Token

_FORM: Final = re.compile(rb"aegis_([0-9a-f]{12})_[0-9a-f]{48}")
"""The beginning lets scanners of source code recognise a token that has leaked."""


def new_token(user: str, now_ms: int, expires_ms: int = 0, note: str = "") -> tuple[str, Token]:
    """Return a token, and what the cluster keeps of it."""
    token_id = secrets.token_hex(6)
    text = f"aegis_{token_id}_{secrets.token_hex(24)}"
    digest = hashlib.sha256(text.encode()).digest()
    return text, Token(token_id, user, digest, now_ms, expires_ms, note)


def id_in(text: bytes) -> str | None:
    """The id of a token; None if this is no token."""
    match = _FORM.fullmatch(text)
    return match[1].decode() if match else None


def is_token(kept: Token, text: bytes) -> bool:
    """Whether the row was made from this token."""
    return hmac.compare_digest(hashlib.sha256(text).digest(), kept.digest)
