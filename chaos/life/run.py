"""One seed: a topic begins here or in Kafka, and goes through some steps in any order."""

from __future__ import annotations

import random
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import AegisError
from aegis_cluster.testing.knobs import patched
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.testing.simulator.object_store import ProxyPage
from chaos.life.cluster import TieredCluster
from chaos.life.life import Life
from chaos.tiering import TINY_OBJECTS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

STEPS_PER_LIFE: Final = 12


class Step(NamedTuple):
    """commands: those of `aegis` that it runs or stands for, and options of `topic alter`."""

    weight: int
    take: Callable[[Life], bool]
    commands: tuple[str, ...] = ()


STEPS: Final = {
    "import": Step(3, Life.import_more, ("kafka import",)),
    "cutover": Step(6, Life.cut_over, ("kafka cutover",)),
    "growth": Step(3, Life.grow, ("--partitions",)),
    "tiering on": Step(4, Life.turn_tiering_on, ("--local-retention", "--local-retention-bytes")),
    "tiering off": Step(1, Life.turn_tiering_off, ("--remote-storage",)),
    "retention": Step(1, Life.change_retention, ("--retention-bytes",)),
    "expiry": Step(1, Life.expire, ("--retention", "group reset")),
    "cleanup": Step(2, Life.change_cleanup, ("--cleanup",)),
    "replication": Step(3, Life.change_replication, ("--replication-factor",)),
    "backup": Step(3, Life.back_up, ("backup create",)),
    "restore": Step(2, Life.restore, ("backup restore",)),
    "new node": Step(1, Life.add_node, ("node add", "cluster rebalance")),
    "lost nodes": Step(3, Life.lose_nodes, ("cluster recover", "partition recover")),
    "lost replicas": Step(1, Life.lose_only_replica),
    "store down": Step(1, Life.disturb_store),
    "empty mount": Step(2, partial(Life.disturb_store, stand_in=MemoryArchive)),
    "proxy page": Step(2, partial(Life.disturb_store, stand_in=ProxyPage)),
    "store back": Step(3, Life.mend_store),
    "group": Step(2, Life.toggle_group),
}


def _drawn(rng: random.Random) -> Iterator[str]:
    while True:
        yield from rng.choices(list(STEPS), [step.weight for step in STEPS.values()])


def problems_of(seed: int, story: Sequence[str] | None = None) -> list[str]:
    """Return a sentence for each problem, and then the steps that were taken.

    story: the steps, instead of drawn ones. It begins in Kafka if it has a cutover.
    """
    rng = random.Random(f"life {seed}")
    cluster = TieredCluster()
    taken: list[str] = []
    with patched(TINY_OBJECTS), cluster.running(seed, 3):
        life = Life(cluster, rng)
        problems = life.ledger.problems
        try:
            life.begin(is_imported="cutover" in story if story else rng.random() < 0.5)
            for name in story or _drawn(rng):
                if problems or (not story and len(taken) == STEPS_PER_LIFE):
                    break
                taken.append(name)
                if STEPS[name].take(life):
                    cluster.sleep(rng.uniform(0, 6))
                    life.after_step()
                elif story:
                    problems.append(f"the step {name!r} does not apply")
                else:
                    taken.pop()
            if not problems:
                life.end()
        except (AegisError, TimeoutError) as error:
            problems.append(f"{type(error).__name__}: {error}")
    return [*problems[:5], f"after: {', '.join(taken)}"] if problems else []
