"""Answers a form that is sent again with the answer that it has got before.

A second purge, retry or replay would otherwise hit what has arrived or failed since the first.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from aegis_cluster.http.access import request_access
from aegis_cluster.http.responses import JSON_TYPE

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall

KEY_HEADER: Final = "Idempotency-Key"
KEPT_S: Final = 3_600.0
KEPT_MAX: Final = 10_000


@dataclass(slots=True)
class _Sent:
    until: float
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    answer: bytes | None = None


class Repeats:
    """The changes that one gateway has made lately, the oldest first."""

    def __init__(self) -> None:
        self._sent: dict[tuple[str, ...], _Sent] = {}

    async def once(self, call: HttpCall, act: Callable[[], Awaitable[Response]]) -> Response:
        """Act, unless the same user has succeeded with the same key and request."""
        if not (key := call.key(KEY_HEADER)):
            return await act()
        request = call.request
        body = hashlib.sha256(await request.body()).hexdigest()
        identity = request_access(request).caller.user, key, request.method, request.url.path, body
        now = call.own_cluster.now()
        self._forget(now)
        sent = self._sent.setdefault(identity, _Sent(now + KEPT_S))
        async with sent.turn:
            if sent.answer is not None:
                return Response(sent.answer, media_type=JSON_TYPE)
            response = await act()
            if response.status_code == 200:
                sent.answer = bytes(response.body)
            return response

    def _forget(self, now: float) -> None:
        while oldest := next(iter(self._sent), None):
            if len(self._sent) < KEPT_MAX and self._sent[oldest].until > now:
                return
            del self._sent[oldest]
