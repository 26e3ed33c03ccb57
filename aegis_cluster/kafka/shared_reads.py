"""Lets requests about many topics share one read of the metadata.

The idea: the members of a large group ask for the same topics at the same moment. One read for
each would take longer than they wait, and they would all ask again. So one is under way at a time,
and all who arrive meanwhile share the next.

The rule it protects: nobody gets the result of a read that began before they arrived.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.client.connection.metadata import NAMES_MAX
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Gateway


class SharedReads[T]:
    """Shares reads of the metadata.

    ask: asks about these topics; None: about all.
    """

    def __init__(
        self, gateway: Gateway, ask: Callable[[Sequence[str] | None], Awaitable[T]]
    ) -> None:
        self._gateway = gateway
        self._ask = ask
        self._asking = asyncio.Lock()
        self._next: asyncio.Task[T | AegisError] | None = None
        self._names: set[str] | None = None
        """The topics of the next read."""

    async def join(self, names: Sequence[str] | None) -> T:
        """Return an answer about at least these topics. Raises what `ask` does."""
        if self._next is None:
            self._next = self._gateway.tasks.start(self._run())
            self._names = set()
        if self._names is not None:
            self._names.update(names or ())
            if names is None or len(self._names) > NAMES_MAX:
                self._names = None
        answer = await asyncio.shield(self._next)
        if isinstance(answer, AegisError):
            raise answer
        return answer

    async def _run(self) -> T | AegisError:
        async with self._asking:
            names = self._names
            self._next = None
            self._names = None
            try:
                return await self._ask(None if names is None else sorted(names))
            except AegisError as error:
                return error
