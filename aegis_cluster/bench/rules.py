"""Measures what enforced ACLs (rules) add to the CPU time of a record that is written and read.

It alternates between short runs of a user and of the gateways' key, to which no ACL applies, so
that the machine's noise affects both figures.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.figures import Sample
from aegis_cluster.bench.scale import WAIT_S
from aegis_cluster.bench.stage import Clock
from aegis_cluster.client.admin.acls import change_rules
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from aegis_cluster.security.acl.model import (
    Effect,
    Kind,
    Mode,
    Operation,
    Pattern,
    Rule,
    principal_of,
)
from aegis_cluster.security.keys import ClientKeys

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

SINGLE: Final = "times the CPU time without ACLs, one at a time"
BATCHES: Final = "times the CPU time without ACLs, in batches"
RULES: Final = 10_000
USER: Final = principal_of("client")
"""The owner of the key that a local cluster makes for its clients."""
TURNS_PER_S: Final = 24
_TURN: Final = {SINGLE: (150, 1), BATCHES: (40, 1_000)}
"""The calls of one turn, and the records of each."""
_VALUE: Final = bytes(100)


async def many_rules(stage: Stage, seconds: float) -> Sample:
    """Write and read the same records with both keys."""
    turns = max(2, round(seconds * TURNS_PER_S))
    await change_rules(stage.engine.cluster, _rules(), (), stage.engine.deadline(WAIT_S))
    security = stage.nodes[0].config.security
    assert security.gateway is not None
    assert security.peers is not None
    exempt_key = ClientKeys(security.gateway, security.peers)
    spent_s: defaultdict[tuple[str, Mode], float] = defaultdict(float)
    async with (
        StreamingEngine.connect(bootstrap_of(stage.nodes), keys=exempt_key) as exempt,
        stage.topic(1) as exempt_topic,
        stage.topic(1) as topic,
        exempt.subscribe(exempt_topic) as exempt_subscriber,
        stage.engine.subscribe(topic) as subscriber,
    ):
        sides = {
            Mode.OFF: (exempt, exempt_topic, exempt_subscriber),
            Mode.ENFORCE: (stage.engine, topic, subscriber),
        }

        async def cost(mode: Mode, calls: int, records: int) -> float:
            engine, name, reader = sides[mode]
            with Clock(stage) as clock:
                for _ in range(calls):
                    await engine.publish_many(name, [_VALUE] * records)
                    left = records
                    while left:
                        left -= len(await reader.poll(timeout=WAIT_S))
            return clock.client_cpu_s + clock.nodes_cpu_s

        for turn in range(turns):
            for mode in [*sides][:: 1 if turn % 2 else -1]:
                for figure, sizes in _TURN.items():
                    spent_s[figure, mode] += await cost(mode, *sizes)
    # Sums, because the system counts CPU time in steps that are large for one turn.
    figures = {name: spent_s[name, Mode.ENFORCE] / spent_s[name, Mode.OFF] for name in _TURN}
    extra = {f"processor s, {mode}, {name}": spent for (name, mode), spent in spent_s.items()}
    return Sample(turns, seconds, figures, extra=extra)


def _rules() -> list[Rule]:
    """Half of them are the client's own, about other topics."""
    needed = [
        Rule(USER, Effect.ALLOW, Operation.ALL, Kind.CLUSTER),
        Rule(USER, Effect.ALLOW, Operation.ALL, Kind.TOPIC, "bench-", Pattern.PREFIXED),
    ]
    return needed + [
        Rule(
            USER if number % 2 else principal_of(f"user-{number % 1_000}"),
            Effect.ALLOW if number % 5 else Effect.DENY,
            Operation.READ if number % 3 else Operation.WRITE,
            Kind.TOPIC,
            f"team-{number}",
            Pattern.LITERAL if number % 7 else Pattern.PREFIXED,
        )
        for number in range(RULES - len(needed))
    ]
