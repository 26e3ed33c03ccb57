"""Holds each conversation until it has come to its end once, under faults or after them."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import closing
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.topics import TopicConfig
from chaos.gateways.kafka.requests.conversation import (
    PARTITIONS,
    Interrupted,
    WrongAnswer,
)
from chaos.gateways.kafka.requests.groups import ClassicMembers, ConsumerMembers
from chaos.gateways.kafka.requests.records import Reads, Writes
from chaos.gateways.kafka.requests.second_protocol import SecondProtocol
from chaos.gateways.kafka.requests.transactions import Transactions
from chaos.gateways.workload import GatewayWorkload

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from chaos.gateways.kafka.requests.conversation import Conversation

CONVERSATIONS: Final = (
    Writes,
    Reads,
    Transactions,
    SecondProtocol,
    ClassicMembers,
    ConsumerMembers,
)
AGAIN_S: Final = 0.5
TRIES_MAX: Final = 5
"""How often a conversation may be interrupted after all faults, while leaders still move."""


class KafkaRequests(GatewayWorkload):
    """One process that holds the conversations one after the other."""

    fault_kinds = ()
    longer_us = 0

    def begin(self) -> None:
        self._numbers = itertools.count(1)
        self._left = self.rng.sample(CONVERSATIONS, len(CONVERSATIONS))
        self.keep("talker", self._talk)

    async def _talk(self, engine: StreamingEngine) -> None:
        while self._left:
            await self._hold(engine, self._left[-1])
            self._left.pop()

    async def _hold(self, engine: StreamingEngine, kind: type[Conversation]) -> None:
        tries = 0
        while True:
            name, tries = f"talk-{next(self._numbers)}", tries + self.have_faults_ended
            await engine.create_topic(
                name, TopicConfig(partitions=PARTITIONS, retention="unlimited")
            )
            try:
                with closing(kind(self, name)) as conversation:
                    await conversation.run()
            except WrongAnswer as wrong:
                self.report_violation(f"{kind.__name__}: {wrong}")
            except (Interrupted, OSError, EOFError) as error:
                if tries < TRIES_MAX:
                    await asyncio.sleep(AGAIN_S)
                    continue
                self.report_violation(f"{kind.__name__} is interrupted without faults: {error!r}")
            return

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not self.running_programs)
        self.counts["conversations"] = next(self._numbers) - 1
