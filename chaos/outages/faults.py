"""The faults, each of which hits one node for the time of a block, and the rounds of a seed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from chaos.outages.network import CLIENTS, between, opened_by
from chaos.outages.nodes import HOSTS, PORTS
from chaos.processes.injection import HANG, INSTANT

if TYPE_CHECKING:
    from chaos.outages.nodes import Nodes

SECONDS: Final = (1.0, 10.0)
FLAP_S: Final = (0.3, 2.5)
"""The time for which a flapping link is down, or up."""
HABIT_S: Final = 1.5
"""The time in which a shard gets used to the speed of its disk."""


class Target(NamedTuple):
    nodes: Nodes
    host: int
    rng: random.Random

    @property
    def peers(self) -> list[int]:
        return [host for host in HOSTS if host != self.host]

    def to_all(self, only: str = "") -> list[str]:
        return [rule for host in (*self.peers, CLIENTS) for rule in between(self.host, host, only)]

    async def drop(self, rules: Iterable[str]) -> None:
        await asyncio.to_thread(self.nodes.network.drop, rules)


Fault = Callable[[Target], AbstractAsyncContextManager[None]]


def _dropping(rules_of: Callable[[Target], list[str]]) -> Fault:
    @asynccontextmanager
    async def fault(target: Target) -> AsyncIterator[None]:
        await target.drop(rules_of(target))
        yield
        await target.drop([])

    return fault


def _to_peers(target: Target) -> list[str]:
    return [rule for peer in target.peers for rule in between(target.host, peer)]


def _outgoing(target: Target) -> list[str]:
    return [rule for peer in target.peers for rule in opened_by(target.host, peer, PORTS)]


def _incoming(target: Target) -> list[str]:
    return [rule for peer in target.peers for rule in opened_by(peer, target.host, PORTS)]


def _to_one_peer(target: Target) -> list[str]:
    return between(target.host, target.rng.choice(target.peers))


def _a_quarter(target: Target) -> list[str]:
    return target.to_all("numgen random mod 4 == 0")


@asynccontextmanager
async def _flapping(target: Target) -> AsyncIterator[None]:
    is_over = asyncio.Event()

    async def flap() -> None:
        is_down = True
        while not is_over.is_set():
            ending = asyncio.ensure_future(is_over.wait())
            await asyncio.wait([ending], timeout=target.rng.uniform(*FLAP_S))
            ending.cancel()
            is_down = not is_down and not is_over.is_set()
            await target.drop(target.to_all() if is_down else [])

    await target.drop(target.to_all())
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(flap())
        yield
        is_over.set()
    await target.drop([])


@asynccontextmanager
async def _hung_disk(before: str, target: Target) -> AsyncIterator[None]:
    """A shard syncs a quick disk in its loop, and a slow one in another thread."""
    target.nodes.order_disk(target.host, before)
    await asyncio.sleep(HABIT_S)
    target.nodes.order_disk(target.host, HANG)
    yield
    target.nodes.order_disk(target.host, "")


@asynccontextmanager
async def _paused(role: str, target: Target) -> AsyncIterator[None]:
    process = target.nodes.process(target.host, role)
    process.suspend()
    yield
    process.resume()


FAULTS: Final[dict[str, dict[str, Fault]]] = {
    "cut": {"from all": _dropping(Target.to_all), "from its peers": _dropping(_to_peers)},
    "one-way cut": {"outgoing": _dropping(_outgoing), "incoming": _dropping(_incoming)},
    "bridge": {"": _dropping(_to_one_peer)},
    "flapping": {"": _flapping},
    "25 % loss": {"": _dropping(_a_quarter)},
    "hung disk": {"quick": partial(_hung_disk, INSTANT), "slow": partial(_hung_disk, "20")},
    "paused shard": {"": partial(_paused, "shard")},
    "paused gateway": {"": partial(_paused, "gateway")},
    "paused supervisor": {"": partial(_paused, "supervisor")},
}
"""The variants of each fault."""


class Round(NamedTuple):
    """One fault. seconds: it heals after this time; None: when all clients have gone on."""

    fault: str
    variant: str
    seconds: float | None
    seed: int

    def __str__(self) -> str:
        what = f"{self.fault} ({self.variant})" if self.variant else self.fault
        return f"{what} {'until all go on' if self.seconds is None else f'for {self.seconds} s'}"


def rounds_of(seed: int, faults: Iterable[str]) -> list[Round]:
    """Each variant lasts until all clients go on, and then one heals after a time from the seed."""
    rounds = []
    for fault in faults:
        rng, variants = random.Random(f"{seed} {fault}"), list(FAULTS[fault])
        rounds += [Round(fault, variant, None, rng.getrandbits(32)) for variant in variants]
        seconds = round(rng.uniform(*SECONDS), 1)
        rounds.append(Round(fault, rng.choice(variants), seconds, rng.getrandbits(32)))
    return rounds
