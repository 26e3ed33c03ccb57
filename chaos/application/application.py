"""The running application, and the rule that judges it."""

from __future__ import annotations

import sqlite3
from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from aegis_cluster import AegisError
from aegis_cluster.testing.simulator.scheduler import START_MS
from chaos.application import advice
from chaos.application.feature import Feature, Writer
from chaos.application.findings import Finding, differences
from chaos.application.known import known_as
from chaos.application.shop import ROUND, Order, OrderHistory

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

WAIT_MAX_S: Final = 75
"""How long a result may take to become right. It outlasts the transaction of a killed program."""
KNOWN_S, KNOWN_BEHIND_S = 1, 12
"""The same for a known fault, in a result with and without the newest order. This saves time."""


class Application:
    """notify: gets a line for each thing that happens."""

    def __init__(
        self, shop: OrderHistory, features: list[Feature], notify: Callable[[str], None]
    ) -> None:
        self.shop, self.cluster, self.features, self._notify = shop, shop.cluster, features, notify
        self.events: list[str] = []
        self.findings: list[Finding] = []
        self._stops: Counter[str] = Counter()

    def notify(self, text: str) -> None:
        self._notify(f"{self.cluster.world.now:9.2f} s  {text}")

    def begin(self, event: str) -> None:
        self.notify(event)
        self.events.append(event)
        self._stops.clear()

    # ---- for events

    @property
    def readers(self) -> list[Feature]:
        """The features that can be away while inputs reach the cluster."""
        return [feature for feature in self.features if feature.is_reader]

    @property
    def suppliers(self) -> list[Feature]:
        """All but the readers."""
        return [feature for feature in self.features if not feature.is_reader]

    @property
    def writers(self) -> list[Writer]:
        return [feature for feature in self.features if isinstance(feature, Writer)]

    def has(self, name: str) -> bool:
        return any(feature.name == name for feature in self.features)

    @contextmanager
    def stopped(self, features: Iterable[Feature]) -> Iterator[None]:
        features = [*features]
        for feature in features:
            feature.stop()
        yield
        for feature in features:
            if feature in self.features:
                feature.start()

    def place_orders(self) -> list[Order]:
        """Give the writers a round of orders, and do not wait for them."""
        first, now_ms = len(self.shop.placed), START_MS + int(self.cluster.world.now * 1_000)
        self.shop.placed += [Order(number, now_ms) for number in range(first, first + ROUND)]
        return self.shop.placed[first:]

    def store_orders(self) -> list[Order]:
        """Place a round of orders, and wait until the writers have stored it."""
        orders = self.place_orders()
        self.cluster.until("the orders are stored", self._are_stored, every_s=0.02)
        return orders

    def _are_stored(self) -> bool:
        self._follow_advice()
        return all(writer.written == len(self.shop.placed) for writer in self.writers)

    # ---- the rule

    def judge(self) -> None:
        """Each result has to become right, if need be by the advice of its program's errors."""
        self._await_results()
        if self._stops:  # the advice for one program may have spoiled the result of another
            self._await_results()
        for feature in self._running():
            feature.seen = {*self.shop.placed}

    def _await_results(self) -> None:
        waiting, began = [*self._running()], self.cluster.world.now
        while waiting:
            waited = self.cluster.world.now - began
            self.cluster.sleep(0.3 + waited / 4)
            restarted = self._follow_advice()
            if restarted:
                began = self.cluster.world.now
            waiting = [
                feature
                for feature in self._running()
                if feature in restarted or (feature in waiting and self._is_open(feature, began))
            ]

    def _is_open(self, feature: Feature, began: float) -> bool:
        """Look at a result. Returns whether it is wrong, and still has time to become right."""
        wrong = _try_differences(feature)
        if not wrong:
            return False
        finding = self.finding(feature.name, ", ".join(wrong), str([*wrong.values()]))
        is_behind = len(self.shop.placed) - 1 in wrong.get("lacks new", ())
        known_s = KNOWN_BEHIND_S if is_behind else KNOWN_S
        if self.cluster.world.now - began < (known_s if known_as(finding) else WAIT_MAX_S):
            return True
        self._fail(feature, finding)
        return False

    def _running(self) -> Iterator[Feature]:
        return (feature for feature in [*self.features] if feature.program.is_alive)

    def _follow_advice(self) -> list[Feature]:
        """Do what the errors of stopped programs say, and start them again. Returns these."""
        stopped = []
        for feature in self._running():
            if error := feature.error:
                self._help(feature, error)
                stopped.append(feature)
        return stopped

    def _help(self, feature: Feature, error: BaseException) -> None:
        text = f"{type(error).__name__}: {error}"
        self.notify(f"  {feature.name} stops with {text}")
        feature.kill()
        self._stops[feature.name] += 1
        try:
            advice.follow(feature, error, times=self._stops[feature.name])
            feature.start()
        except (advice.Useless, AegisError) as reason:
            self._fail(feature, self.finding(feature.name, f"stops, and {reason}: {text}"))

    def finding(self, name: str, symptom: str, details: str = "") -> Finding:
        return Finding(name, tuple(self.events), symptom, details)

    def report(self, finding: Finding) -> None:
        self.findings.append(finding)
        self.notify(f"  {finding}")

    def _fail(self, feature: Feature, finding: Finding) -> None:
        self.report(finding)
        self._give_up(feature)

    def _give_up(self, feature: Feature) -> None:
        """Go on without a feature, and without those whose input it writes."""
        feature.kill()
        self.features.remove(feature)
        for reader in [other for other in self.features if feature.name in other.needs]:
            self._give_up(reader)


def _try_differences(feature: Feature) -> dict[str, list[int]]:
    try:
        return differences(feature)
    except (AegisError, sqlite3.OperationalError) as error:
        return {f"cannot be read: {error!r}": []}
