"""Stores data that is too large for one value or message as several values, its *chunks*.

A short *reference* then takes the data's place. It is stored last and deleted first, so whoever has
it finds whole data or none.
"""

from __future__ import annotations

import hashlib
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.tasks.values import Values
from aegis_cluster.errors import MessageTooLarge
from aegis_cluster.integrations.celery.envelope import REFERENCE_MARK
from aegis_cluster.limits import MIB, TASK_VALUE_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session

LARGE_BYTES_MAX = 512 * MIB
"""As on Redis."""
CHUNK_BYTES: Final = 1 * MIB
CHUNKS_AT_ONCE: Final = 4
CHUNKS_LONGER_S: Final = 600
"""Chunks are older than their reference, and must not expire before it."""


def reference_to(id: str, data: bytes) -> bytes:
    digest = hashlib.sha256(id.encode(errors="replace") + b"\0")
    digest.update(data)
    return b"%s%s:%d" % (
        REFERENCE_MARK,
        digest.hexdigest()[:32].encode(),
        -(-len(data) // CHUNK_BYTES),
    )


def _chunk_ids(reference: bytes) -> list[str]:
    """Return none for what is no reference."""
    digest, _, count = reference[len(REFERENCE_MARK) : len(REFERENCE_MARK) + 40].partition(b":")
    if not (reference.startswith(REFERENCE_MARK) and digest.isalnum() and count.isdigit()):
        return []
    most = -(-LARGE_BYTES_MAX // CHUNK_BYTES)
    return [f"chunk {digest.decode()} {number}" for number in range(min(int(count), most))]


class LargeValues:
    """The values of one topic, of any size up to `LARGE_BYTES_MAX`; see `Values`."""

    def __init__(self, session: Session, topic: str) -> None:
        self.plain = Values(session, topic)
        self._session = session

    async def store(
        self,
        id: str,
        data: bytes,
        *,
        ttl: int | None,
        is_final: bool = True,
        is_sealed: bool = False,
        keeps_final: bool = False,
    ) -> None:
        """Store a value, in chunks if necessary. Raises `MessageTooLarge`."""
        if len(data) > TASK_VALUE_BYTES_MAX:
            data = await self.split(id, data, ttl)
        await self.plain.store(
            id, data, ttl=ttl, is_final=is_final, is_sealed=is_sealed, keeps_final=keeps_final
        )

    async def load(self, id: str) -> bytes | None:
        stored = await self.plain.load(id)
        return stored and await self.join(stored)

    async def wait(self, id: str) -> bytes:
        """Return the final value."""
        stored = await self.plain.wait(id)
        data = await self.join(stored)
        return await self._wait_unlike(id, stored) if data is None else data

    async def wait_for_change(self, id: str, known: bytes | None) -> bytes:
        """Return any value that is not this one."""
        is_large = known is not None and len(known) > TASK_VALUE_BYTES_MAX
        return await self._wait_unlike(id, reference_to(id, known) if known and is_large else known)

    async def _wait_unlike(self, id: str, stored: bytes | None) -> bytes:
        while True:
            stored = await self.plain.wait(id, unlike=stored)
            if (data := await self.join(stored)) is not None:
                return data

    async def delete(self, id: str, known: bytes | None = None) -> None:
        """Remove a value with its chunks.

        known: the value, if the caller has it.
        """
        is_small = known is not None and len(known) <= TASK_VALUE_BYTES_MAX
        stored = None if is_small else await self.plain.load(id)
        await self.plain.delete(id)
        await self.discard(stored or b"")

    # ---- chunks

    async def split(self, id: str, data: bytes, ttl_s: int | None) -> bytes:
        """Store chunks, and return their reference. Raises `MessageTooLarge`."""
        if len(data) > LARGE_BYTES_MAX:
            why = f"{len(data):,} bytes are over the limit of {LARGE_BYTES_MAX:,}."
            raise MessageTooLarge(why, have=len(data), at_most=LARGE_BYTES_MAX)
        reference = reference_to(id, data)
        store = partial(self.plain.store, ttl=ttl_s and ttl_s + CHUNKS_LONGER_S)

        async def store_chunk(chunk: tuple[int, str]) -> None:
            start = chunk[0] * CHUNK_BYTES
            await store(chunk[1], data[start : start + CHUNK_BYTES])

        await map_concurrently(store_chunk, enumerate(_chunk_ids(reference)), CHUNKS_AT_ONCE)
        return reference

    async def join(self, stored: bytes) -> bytes | None:
        """Return the data of a reference, or None if it is gone. Other data is returned as is."""
        if not (ids := _chunk_ids(stored)):
            return stored
        chunks = await map_concurrently(self.plain.load, ids, CHUNKS_AT_ONCE)
        return None if None in chunks else b"".join(filter(None, chunks))

    async def discard(self, stored: bytes) -> None:
        """Remove the chunks of a reference, if this is one."""
        await map_concurrently(self.plain.delete, _chunk_ids(stored), CHUNKS_AT_ONCE)
