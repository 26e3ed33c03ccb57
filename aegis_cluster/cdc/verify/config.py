"""The options of a verification."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import BOOLEAN, Options, duration, integer, option, plain_value

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds

_YEAR_MS: Final = 365 * 86_400_000


@dataclass(frozen=True, slots=True)
class VerifyConfig(Options):
    """The options of a verification.

    repair: send the rows that differ again.
    rows_per_second: the most rows that are read from the database, or from a mirror, in a second.
    keys_max: the most keys that a report names for each table; all are counted and repaired.
    wait: how long to wait for a connector or a mirror that is behind.
    every: the interval at which a connector verifies its feed automatically, for
        `CDCEngine(verify=…)`.

    Raises `ConfigError`.
    """

    repair: bool = option(BOOLEAN, False)
    rows_per_second: int = option(integer(1, arguments.INTEGER_MAX), 50_000)
    keys_max: int = option(integer(0, arguments.INTEGER_MAX), 100)
    wait: Seconds = option(duration(1, _YEAR_MS), "10m")
    every: Seconds = option(duration(1, _YEAR_MS), "24h")

    @property
    def wait_s(self) -> float:
        """`wait` in seconds. It is for this package."""
        return float(plain_value(self, "wait", 600_000)) / 1000

    @property
    def _every_s(self) -> float:
        """`every` in seconds."""
        return float(plain_value(self, "every", 86_400_000)) / 1000
