"""Assigns collision-free IDs to message keys, in queues with per-key limits.

A message's label (its key and task options, packed into an integer) has 32 bits for its key, of
which the hash takes 31. A key's *ID* is its hash, unless another key has that ID. It then gets one
with the highest bit set. Keys are identified by digests of 128 bits, and the log has the IDs, so
that open deliveries and rate limits keep their meaning.

The rule it protects: two keys that are in use never share a limit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.subscriptions.commands import AssignKeys
from aegis_cluster.wire.task_header import NO_KEY

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Key

FIRST_SPARE: Final = 2**31
KEPT_MIN = 20_000
"""Unused IDs are removed when there are more IDs than this, and than twice those in use."""
PAGE_ROWS: Final = 10_000


class KeyIds:
    """The IDs of one subscription."""

    def __init__(self) -> None:
        self.by_digest: dict[bytes, int] = {}
        self._digests: dict[int, bytes] = {}

    def __len__(self) -> int:
        return len(self.by_digest)

    def copy(self) -> KeyIds:
        copied = KeyIds()
        copied.by_digest = dict(self.by_digest)
        copied._digests = dict(self._digests)
        return copied

    def apply(self, command: AssignKeys) -> None:
        for key_id in command.removed:
            if (digest := self._digests.pop(key_id, None)) is not None:
                del self.by_digest[digest]
        for digest, key_id in command.added:
            self.by_digest[digest] = key_id
            self._digests[key_id] = digest

    def for_new(self, hashes: Iterable[tuple[bytes, int]]) -> tuple[tuple[bytes, int], ...]:
        """Return IDs for those of these keys that have none.

        hashes: the digest and the hash of each key.
        """
        added: dict[bytes, int] = {}
        taken: set[int] = set()
        for digest, hashed in hashes:
            if digest not in self.by_digest and digest not in added:
                key_id = hashed
                spare = int.from_bytes(digest[:4])
                while key_id in self._digests or key_id in taken:
                    key_id = FIRST_SPARE + spare % (NO_KEY - FIRST_SPARE)
                    spare += 1
                added[digest] = key_id
                taken.add(key_id)
        return tuple(added.items())

    def removal(self, key: Key, in_use: Collection[int | None]) -> Iterator[AssignKeys]:
        """Yield commands that remove all other IDs."""
        unused = [key_id for key_id in self._digests if key_id not in in_use]
        for start in range(0, len(unused), PAGE_ROWS):
            yield AssignKeys(key, removed=tuple(unused[start : start + PAGE_ROWS]))
