"""The end of a run: writes stop, readers reach the end, and one more reader reads everything.

The idea: the checks compare everything with this last read, from a cluster that is whole again.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import AegisError
from chaos.processes.clients import ClientProcess
from chaos.processes.recording import TOPIC
from chaos.processes.watched import wait_for
from chaos.processes.workloads import FINISH_S, TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from chaos.processes.recording import Recorder

SETTLE_S: Final = 60.0
"""The time in which every write must have an outcome, much longer than the writes' own timeout."""
_POLL_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class Ending:
    """Ends the clients of a run. notify: called with a line about each step. complain: called with
    a line about each step that failed or took too long."""

    bootstrap: str
    clients: Sequence[ClientProcess]
    recorder: Recorder
    notify: Callable[[str], None]
    complain: Callable[[str], None]

    def wait(self, what: str, ready: Callable[[ClientProcess], bool], seconds: float) -> None:
        """Wait until all clients are ready, and complain about those that are not in time."""
        late = wait_for(lambda: [c.party for c in self.clients if not ready(c)], seconds)
        if late:
            self.complain(f"{what}, after {seconds:.0f} s: {', '.join(late)}")

    def stop_writes(self) -> None:
        """Stop all writes, and wait until each has an outcome."""
        for client in self.clients:
            client.say("stop")
        self.wait("writes have no outcome", ClientProcess.has_stopped, SETTLE_S)

    def finish(self, committed: Iterable[str] = ()) -> None:
        """Let all readers finish, then read the topic, and the committed records of the other
        topics."""
        ends = asyncio.run(self._ends())
        if ends is None:
            return
        self.notify(f"the partitions end at {ends}")
        for client in self.clients:
            client.say(f"finish {json.dumps(ends)}")
        self.wait("readers do not end", ClientProcess.has_ended, FINISH_S + 4 * TIMEOUT_S)
        asyncio.run(self._read_to_end(ends))
        for topic in committed:
            asyncio.run(self._read_committed(topic))

    async def _ends(self) -> dict[int, int] | None:
        try:
            async with StreamingEngine.connect(self.bootstrap) as engine:
                found = await engine.offsets(TOPIC)
        except AegisError as error:
            self.complain(f"the ends of the partitions are unknown: {error}")
            return None
        return {partition: bounds.high_watermark for partition, bounds in found.items()}

    async def _read_to_end(self, ends: dict[int, int]) -> None:
        final: dict[int, list[tuple[int, str]]] = {partition: [] for partition in ends}
        positions = dict.fromkeys(ends, 0)
        config = SubscribeConfig(start=Offset.EARLIEST, max_poll_records=5_000)
        try:
            async with (
                StreamingEngine.connect(self.bootstrap) as engine,
                asyncio.timeout(SETTLE_S),
                engine.subscribe(TOPIC, config) as subscriber,
            ):
                while any(positions[partition] < end for partition, end in ends.items()):
                    for message in await subscriber.poll(timeout=TIMEOUT_S):
                        final[message.partition].append((message.offset, message.payload))
                        positions[message.partition] = message.offset + 1
        except (AegisError, TimeoutError) as error:
            self.complain(f"the last read ended at {positions} of {ends}: {error!r}")
            return
        for partition, records in final.items():
            self.recorder.note("final", partition=partition, records=records)
        self.notify(f"read {sum(map(len, final.values()))} records to the end")

    async def _read_committed(self, topic: str) -> None:
        """Wait until no transaction is open, then read all committed records."""
        rows: list[tuple[int, int, str]] = []
        try:
            async with (
                StreamingEngine.connect(self.bootstrap) as engine,
                asyncio.timeout(SETTLE_S),
            ):
                while True:
                    found = await engine.offsets(topic)
                    if all(
                        bounds.last_stable_offset == bounds.high_watermark
                        for bounds in found.values()
                    ):
                        break
                    await asyncio.sleep(_POLL_S)
                ends = {partition: bounds.high_watermark for partition, bounds in found.items()}
                config = SubscribeConfig(start=Offset.EARLIEST, max_poll_records=5_000)
                async with engine.subscribe(topic, config) as subscriber:
                    while any(subscriber.positions.get(p, 0) < end for p, end in ends.items()):
                        messages = await subscriber.poll(timeout=_POLL_S)
                        rows += [
                            (message.partition, message.offset, message.payload)
                            for message in messages
                        ]
        except (AegisError, TimeoutError) as error:
            self.complain(f"{topic} has open transactions or cannot be read: {error!r}")
            return
        self.recorder.note("committed", topic=topic, partitions=sorted(ends), rows=rows)
