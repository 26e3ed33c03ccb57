"""Runs a numbered producer in a process of its own, and judges its outcomes by what is stored."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from aegis_cluster.testing.verdicts import checkers
from aegis_cluster.testing.verdicts.history import History, Outcome, Write
from tools.benchmarks import kafka

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from aegis_cluster.client.message import ReceivedMessage

CLIENTS: Final = ("librdkafka", "java")
_JAVA: Final = ("java", "-Xmx128M", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")


class DeliveryReport(NamedTuple):
    """The outcome of a record. offset: -1 if unknown. error: "" if it was acknowledged. at: when
    it was told, by `time.monotonic`."""

    number: int
    partition: int
    offset: int
    error: str
    at: float


def program(client: str) -> list[str]:
    """The command of one of `CLIENTS` or of "native", without its arguments."""
    if client == "java":
        source = Path(__file__).with_name("NumberedProducer.java")
        return [*_JAVA, "-cp", f"{kafka.libraries()}/*", str(source)]
    return [sys.executable, str(Path(__file__).with_name(f"{client}.py"))]


class NumberedProducer:
    """An idempotent producer that writes from now on until `finish`. Leaving its block kills it."""

    def __init__(
        self,
        client: str,
        bootstrap: str,
        topic: str,
        name: str,
        *,
        pause_ms: int = 10,
        settings: Mapping[str, object] | None = None,
        prefix: Sequence[str] = (),
    ) -> None:
        """name: begins its values. settings: the client's own. prefix: a command that runs the
        program, in a network namespace for example."""
        self.name = name
        self.deliveries: list[DeliveryReport] = []
        self._sent: int | None = None
        options = [f"{key}={value}" for key, value in (settings or {}).items()]
        command = [*prefix, *program(client), bootstrap, topic, name, str(pause_ms), *options]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self._reading = threading.Thread(target=self._read, daemon=True)
        self._reading.start()

    def _read(self) -> None:
        for line in self._process.stdout or ():
            match line.split():
                case ["ok", number, partition, offset]:
                    now = time.monotonic()
                    self.deliveries.append(
                        DeliveryReport(int(number), int(partition), int(offset), "", now)
                    )
                case ["failed", number, partition, error]:
                    self.deliveries.append(
                        DeliveryReport(int(number), int(partition), -1, error, time.monotonic())
                    )
                case ["sent", count]:
                    self._sent = int(count)

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def acknowledged_since(self, moment: float) -> set[int]:
        """The partitions that have acknowledged a record since this time."""
        return {
            delivery.partition
            for delivery in self.deliveries[:]
            if delivery.at >= moment and not delivery.error
        }

    def finish(self, timeout_s: float) -> None:
        """Write no more, and wait for the last outcomes. Raises `subprocess.TimeoutExpired`."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait(timeout_s)
        self._reading.join()

    def problems(self, stored: Iterable[ReceivedMessage]) -> list[str]:
        """After `finish`, return a sentence for each record that has failed, or is lost, doubled
        or out of order. stored: all messages of the topic."""
        if self._process.returncode or self._sent != len(self.deliveries):
            return [
                f"{self.name} has ended with code {self._process.returncode}, and told"
                f" {len(self.deliveries)} outcomes of {self._sent} records"
            ]
        history, prefix = History(), f"{self.name}-".encode()
        for delivery in sorted(self.deliveries):
            outcome = Outcome.UNKNOWN if delivery.error else Outcome.OK
            values = (b"%s%d" % (prefix, delivery.number),)
            history.writes.append(Write(0, delivery.partition, values, 0, outcome, delivery.offset))
            history.final[delivery.partition] = []
        for message in sorted(stored, key=lambda message: message.offset):
            value = message.payload
            value = value.encode() if isinstance(value, str) else value
            if isinstance(value, bytes) and value.startswith(prefix):
                history.final.setdefault(message.partition, []).append((message.offset, value))
        checks = (checkers.lost_write, checkers.duplicate, checkers.nonmonotonic_send)
        failed = [
            f"{self.name}-{delivery.number}: {delivery.error}"
            for delivery in self.deliveries
            if delivery.error
        ]
        return [*(what for check in checks for what in check(history)), *failed]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._reading.join()
        self._process.__exit__(None, None, None)
