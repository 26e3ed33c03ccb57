"""A feature is one program of the application, with its result and a plain computation of that."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, ClassVar, Final

from aegis_cluster import StreamingEngine
from aegis_cluster.config import ConsumerSettings, StreamingConfig

if TYPE_CHECKING:
    from collections.abc import Iterable

    from chaos.application.shop import Order, OrderHistory

CONFIG: Final = StreamingConfig(consumer=ConsumerSettings(session_timeout_ms=3_000))
"""Simulated nodes notice a killed member only at the end of its session."""

ResultRow = tuple[int, Any]
"""The number of an order, and what a result says about it. Results are lists of these rather than
sums, so that a wrong one shows which input it lacks or has twice."""


class Feature:
    """Its name in the table is also that of its user."""

    needs: ClassVar[tuple[str, ...]] = ()
    """The features that write its input."""
    source = ""
    """The topic that has its input."""
    topics: ClassVar[tuple[str, ...]] = ()
    """Those to create for it, with their options of `aegis topic create`."""
    acls: ClassVar[tuple[str, ...]] = ()
    """The least that the manual names, as options of `aegis acl add`."""
    is_reader = True
    """False if it brings inputs into the cluster."""
    holds_its_source = False
    """Whether retention waits for it."""
    group = ""
    """Its consumer group, which `{group}` stands for in `topics` and `acls`."""

    def __init__(self, name: str, shop: OrderHistory) -> None:
        self.name, self.shop, self.cluster = name, shop, shop.cluster
        self.seen: set[Order] = set()
        """The orders that were placed when its result was last right."""
        self.given_up: set[Order] = set()
        """Deleted orders that the operator has agreed to do without."""
        self._task: asyncio.Task[None] | None = None

    # ---- what each feature defines

    async def run(self, engine: StreamingEngine) -> None:
        """The program, as a user would write it from the manual."""
        raise NotImplementedError

    def result(self) -> Iterable[ResultRow]:
        """Read what the program has made."""
        raise NotImplementedError

    def expected(self) -> Iterable[ResultRow]:
        """Compute the same from the inputs."""
        return [(order.number, order.customer) for order in self.inputs()]

    def inputs(self) -> list[Order]:
        return sorted({*self.shop.placed} - self.shop.undone - self.given_up)

    def kept(self) -> list[Order]:
        """Return the inputs that its source still has."""
        return [order for order in self.inputs() if order not in self.shop.deleted[self.source]]

    # ---- what the operator does while the program is stopped

    def install(self) -> None:
        for topic in self.topics:
            self.aegis(f"topic create {topic} --if-not-exists")
        for acl in self.acls:
            self.aegis(f"acl add --user {self.name} {acl}")

    def reset(self) -> None:
        """Let it read its source again."""
        if self.group:
            self.aegis("group reset {group} --to earliest")

    def upgrade(self) -> None:
        """Prepare for the next version of the program."""

    def skip_deleted(self) -> None:
        """Agree to do without what was deleted before the program read it."""
        self.given_up |= self.shop.deleted[self.source] - self.seen

    def accept_loss(self) -> None:
        """Keep its state and go on, in the way that its error names."""
        raise NotImplementedError

    def start_anew(self) -> None:
        """Give up its state, and with it all that its source no longer has."""
        self.given_up |= self.shop.deleted[self.source]

    def aegis(self, command: str) -> None:
        self.cluster.aegis(command.format(group=self.group))

    # ---- its process

    @property
    def error(self) -> BaseException | None:
        """What has stopped the program."""
        return self._task.exception() if self._task and self._task.done() else None

    def start(self) -> None:
        self.program = self.cluster.world.program(self.name)
        self._task = self.program.start(self._main())

    async def _main(self) -> None:
        async with StreamingEngine.connect(self.cluster.bootstrap, config=CONFIG) as engine:
            await self.run(engine)
        raise RuntimeError("The program has ended without an error.")

    def stop(self) -> None:
        """End the program as Ctrl-C does."""
        if self._task:
            self.program.loop.call_soon(self._task.cancel)
            self.program.run_until(self._task.done)
        self.kill()

    def kill(self) -> None:
        self.program.kill()
        self._task = None


class Writer(Feature):
    """A feature that stores each order. It is never killed within a write, so that it is certain
    what the inputs are."""

    is_reader = False
    written = 0

    async def write(self, engine: StreamingEngine, order: Order) -> None:
        raise NotImplementedError

    async def run(self, engine: StreamingEngine) -> None:
        while True:
            for order in self.shop.placed[self.written :]:
                await self.write(engine, order)
                self.written += 1
            await asyncio.sleep(0.05)
