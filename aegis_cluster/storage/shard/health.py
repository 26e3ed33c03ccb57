"""Whether a shard's files can still be trusted.

The rule it protects: after a failed write or sync, the files are not used again until the next
start. The kernel may have dropped the data, and a second sync would succeed without it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from aegis_cluster.errors import StorageFailed
from aegis_cluster.storage.files.shard_disk import NO_DESCRIPTOR


class Health:
    """The health of the files.

    on_failure: gets the first error and its description, in the thread that has met it.
    """

    def __init__(self, shard: int, on_failure: Callable[[OSError, str], None]) -> None:
        self._shard = shard
        self._on_failure = on_failure
        self.failure: StorageFailed | None = None

    def check(self) -> None:
        """Raise `StorageFailed` if the disk has failed or the store was closed."""
        if self.failure is not None:
            raise StorageFailed(self.failure.message, **self.failure.details)

    def guard(self, doing: str) -> _Guard:
        """Return a context that stops using the store after an `OSError`."""
        return _Guard(self, doing)

    def fail(self, doing: str, error: OSError) -> StorageFailed:
        """Stop using the store, and return the error to raise."""
        is_short = error.errno in NO_DESCRIPTOR
        hint = ". Raise the limit of the process (`ulimit -n`)" if is_short else ""
        failure = StorageFailed(
            f"shard {self._shard} stops using its files: {doing}: {error}{hint}",
            shard=self._shard,
            errno=error.errno,
        )
        if self.failure is None:
            self.failure = failure
            self._on_failure(error, failure.message)
        return failure


@dataclass(slots=True)
class _Guard:
    health: Health
    doing: str

    def __enter__(self) -> None:
        self.health.check()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, OSError):
            raise self.health.fail(self.doing, error) from error
