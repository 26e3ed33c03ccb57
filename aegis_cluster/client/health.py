"""Answers for probes: whether an engine can work now, and if not, why.

The rule it protects: a check ends in time and raises nothing for a state of the cluster.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics import arguments
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout

PROBE_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class Health:
    """The result of `healthy()`, which is true if `ok` is.

    reason: a sentence that says what is wrong; "" if nothing is.
    """

    ok: bool
    reason: str = ""

    def __bool__(self) -> bool:
        return self.ok

    @classmethod
    def of(cls, *reasons: str) -> Health:
        """The result for these problems, of which empty ones do not count."""
        reason = " ".join(dict.fromkeys(filter(None, reasons)))
        return cls(not reason, reason)


async def health_of(check: Callable[[float], Awaitable[object]], timeout: Timeout) -> Health:
    """Run a check, which gets its seconds and raises what is wrong."""
    seconds = PROBE_S if timeout is None else arguments.seconds(timeout)
    try:
        await check(seconds)
    except AegisError as error:
        return Health(ok=False, reason=str(error))
    return Health(ok=True)
