"""Answers a form that is sent again, to any node, with the answer that it has got before.

A second purge, retry or replay would otherwise hit what has arrived or failed since the first.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from aegis_cluster.http.access import request_access
from aegis_cluster.http.notes import now_ms
from aegis_cluster.http.responses import JSON_TYPE, Refusal
from aegis_cluster.limits import NOTE_BYTES_MAX
from aegis_cluster.wire.messages.notes import Note

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.notes import Notes

KEY_HEADER: Final = "Idempotency-Key"
KEPT_MS: Final = 3_600_000
WAIT_S: Final = 10.0
"""A repeat waits so long for the answer to the first request."""
LOOK_S: Final = 0.1
_BEGUN: Final = b"?"
"""Begins the value of a form that has no answer yet. No JSON does."""


async def once(call: HttpCall, act: Callable[[], Awaitable[Response]]) -> Response:
    """Act, unless the same user has succeeded with the same key and request."""
    if not (key := call.key(KEY_HEADER)):
        return await act()
    request = call.request
    notes: Notes = request.app.state.entrance.gate.notes
    user = request_access(request).caller.user
    identity = ascii(("form", user, key, request.method, request.url.path)).encode()
    digest = hashlib.sha256(identity + await request.body()).hexdigest()
    claim = Note(digest, f"forms of {user}", _BEGUN + secrets.token_bytes(8), now_ms() + KEPT_MS)
    until = call.own_cluster.now() + WAIT_S
    while not await notes.add(claim):
        if (earlier := await notes.get(digest)) and not earlier.startswith(_BEGUN):
            return Response(earlier, media_type=JSON_TYPE)
        if call.own_cluster.now() > until:
            raise Refusal(
                409,
                "This form was sent before, and its outcome is not known yet. Reload the page to"
                " see whether it has had its effect.",
            )
        await asyncio.sleep(LOOK_S)
    answer = b""  # after a failure, the form may be sent again
    try:
        response = await act()
        if response.status_code == 200:
            answer = bytes(response.body) if len(response.body) <= NOTE_BYTES_MAX else b"{}"
        return response
    finally:
        await notes.replace(claim._replace(value=answer))
