"""Keys and payloads as the dashboard shows them, and as it writes them again."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message_json import message_to_json, readable
from aegis_cluster.client.read.search import FoundMessage
from aegis_cluster.http.data.decoding import UsersPayloads
from aegis_cluster.http.ui.shapes import Shown
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.http.data.calls import HttpCall

TURN_S: Final = 0.002
"""The CPU time for which a search keeps the event loop."""


class Codec(UsersPayloads):
    """Decodes and encodes messages, with the registry schemas that the user may read. While a
    search uses it, it lets other requests have their turns.
    """

    def __init__(self, call: HttpCall) -> None:
        super().__init__(call)
        self._turns = call.turns
        self._turn_ends = 0.0

    @property
    def has_schemas(self) -> bool:
        return self._registry.last_id > 0

    async def take_turns(self) -> None:
        if time.perf_counter() > self._turn_ends:
            await self._turns.wait()
            self._turn_ends = time.perf_counter() + TURN_S

    async def decoded(self, message: ReceivedMessage) -> ReceivedMessage:
        await self.take_turns()
        return await super().decoded(message)


def shown(stored: ReceivedMessage, decoded: ReceivedMessage) -> Shown:
    return Shown(**content_of(stored, decoded))


def content_of(stored: ReceivedMessage, decoded: ReceivedMessage) -> dict[str, Any]:
    """Return the fields of `Shown`, the dashboard's JSON for a message."""
    fields = message_to_json(FoundMessage(stored, decoded))
    fields["json"] = None
    if "decoded" in fields or not isinstance(stored.payload, bytes):
        with suppress(ValueError, RecursionError):  # such as half a surrogate pair
            fields["json"] = exact_json.text_of(fields.get("decoded", stored.payload), indent=2)
    if isinstance(stored.payload, bytes) and isinstance(text := readable(stored.payload), str):
        fields["text"] = text
    return fields
