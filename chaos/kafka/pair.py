"""Takes each step of a session on both brokers, and compares the answers.

The idea: a step is a function of a broker. The session draws its random values before, so both get
the same requests, except for ids that a broker has chosen itself.

The rule it protects: every difference fails the session, unless the table `differences` has it.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.base import Response
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from chaos.kafka.answers import has_code, unequal
from chaos.kafka.differences import meant
from chaos.kafka.wire import Wire

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from aegis_cluster.kafka.messages.base import KafkaRequest

R = TypeVar("R", bound=Response)
T = TypeVar("T")

WAIT_MAX_S: Final = 150.0
"""The longest wait for what a broker does in the background."""
LAG_S: Final = 5.0
"""Kafka acknowledges some changes before it shows them, so it is asked again for this long."""
_PAUSE_S: Final = 0.02
_AGAIN: Final = frozenset(
    {
        ErrorCode.LEADER_NOT_AVAILABLE,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
        ErrorCode.COORDINATOR_NOT_AVAILABLE,
        ErrorCode.NOT_COORDINATOR,
        ErrorCode.CONCURRENT_TRANSACTIONS,
    }
)
"""With these codes, a broker asks its client to try again."""


class Mismatch(Exception):
    """The brokers differ in a way that we do not mean."""


class Parted(Exception):
    """The brokers differ as we mean them to, and no longer have the same state."""


def repeated[T](call: Callable[[], T], until: Callable[[T], object], seconds: float) -> T:
    """Return the first result that passes `until`, or the last one within the time."""
    deadline, pause_s = time.monotonic() + seconds, _PAUSE_S
    while not until(result := call()) and time.monotonic() < deadline:
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.5)
    return result


class Broker:
    """One session's connections to a broker."""

    def __init__(self, address: str, connect: Callable[[str], Wire] = Wire) -> None:
        self._address = address
        self._connect = connect
        self._wires: dict[str, Wire] = {}

    def wire(self, client: str = "") -> Wire:
        """The connection of a client. One that waits for its group needs its own."""
        if client not in self._wires:
            self._wires[client] = self._connect(self._address)
        return self._wires[client]

    def ask(self, request: KafkaRequest[R], version: int | None = None, client: str = "") -> R:
        """Return the first response that does not ask for another try."""
        wire = self.wire(client)
        return repeated(
            lambda: wire.ask(request, version), lambda got: not has_code(got, _AGAIN), WAIT_MAX_S
        )

    def answer(self, call: Callable[[Broker], Any]) -> Any:
        """Take a step. To close the connection is an answer, too."""
        try:
            return call(self)
        except ConnectionError:
            self.close()
            return "a closed connection"

    def close(self) -> None:
        while self._wires:
            self._wires.popitem()[1].close()


class Pair:
    """Our broker and Kafka's, in one session.

    name: for its topics, groups and ids. steps: what it has done. met: how often it has seen each
    difference that we mean.
    """

    def __init__(self, ours: Broker, kafka: Broker, seed: str, name: str) -> None:
        self.ours, self.kafka = self.brokers = ours, kafka
        self.random = random.Random(seed)
        self.name = name
        self.steps: list[str] = []
        self.met: Counter[str] = Counter()
        self._offered = {api.api_key: api for api in kafka.ask(ApiVersionsRequest(), 0).api_keys}

    def version(self, kind: type[KafkaRequest[Any]], least: int = 0, most: int = 1_000) -> int:
        """Draw a version that both brokers have."""
        offered = self._offered[kind.api.key]
        least, most = max(least, offered.min_version), min(most, offered.max_version)
        return self.random.choice(
            [number for number in kind.api.versions if least <= number <= most]
        )

    def take(self, count: int, weights: Mapping[Callable[[], object], float]) -> None:
        """Take so many steps, each drawn by its weight."""
        for step in self.random.choices(list(weights), list(weights.values()), k=count):
            step()

    def change(self, step: str, call: Callable[[Broker], T]) -> T:
        """Take a step once on each broker, and return Kafka's answer."""
        self.steps.append(step)
        return self._agreed(self.ours.answer(call), self.kafka.answer(call))  # type: ignore[no-any-return]

    def read(
        self, step: str, call: Callable[[Broker], T], until: Callable[[T], object] = lambda _: True
    ) -> T:
        """Take a step that changes nothing. until: tells the answer of a broker that has done its
        work in the background; without it, ours has to be right at once."""
        self.steps.append(step)
        ours, kafkas = (
            repeated(lambda broker=broker: broker.answer(call), until, WAIT_MAX_S)  # type: ignore[misc]
            for broker in self.brokers
        )
        if self._not_meant(ours, kafkas):
            kafkas = repeated(
                lambda: self.kafka.answer(call), lambda got: not self._not_meant(ours, got), LAG_S
            )
        self._agreed(ours, kafkas)
        if not until(kafkas):
            raise Mismatch(f"Neither broker has come to what the step waits for: {kafkas!s:.500}")
        return kafkas  # type: ignore[no-any-return]

    def _lines(self, ours: Any, kafkas: Any) -> list[str]:
        return [f"{self.steps[-1]}: {place}" for place in unequal(ours, kafkas)]

    def _not_meant(self, ours: Any, kafkas: Any) -> list[str]:
        return [line for line in self._lines(ours, kafkas) if meant(line) is None]

    def _agreed(self, ours: Any, kafkas: Any) -> Any:
        differences = {found for line in self._lines(ours, kafkas) if (found := meant(line))}
        self.met.update(difference.about for difference in differences)
        if any(difference.parts for difference in differences):
            raise Parted
        if lines := self._not_meant(ours, kafkas):
            raise Mismatch("\n".join(lines[:8]))
        return kafkas
