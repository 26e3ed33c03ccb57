"""Lets a job that may kill its process run alone among all queues of an engine."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Protocol


class IsolatedWorker(Protocol):
    """The worker of one queue."""

    @property
    def is_busy(self) -> bool: ...

    def pause(self) -> None: ...

    def resume(self) -> None: ...

    async def drain(self) -> None: ...


class JobIsolation:
    """The running workers of one engine."""

    def __init__(self) -> None:
        self.members: list[IsolatedWorker] = []
        self.owner: IsolatedWorker | None = None
        """The only member that may begin a job now; None: all may."""
        self._turn = asyncio.Lock()

    @property
    def is_busy(self) -> bool:
        return self._turn.locked() or any(member.is_busy for member in self.members)

    @contextmanager
    def joined(self, member: IsolatedWorker) -> Iterator[None]:
        self.members.append(member)
        if self.owner is not None:
            member.pause()
        try:
            yield
        finally:
            self.members.remove(member)

    @asynccontextmanager
    async def alone(self, owner: IsolatedWorker) -> AsyncIterator[None]:
        """Enter when no member has a job, and keep the others paused until the end."""
        async with self._turn:
            self.owner = owner
            try:
                for member in self.members:
                    if member is not owner:
                        member.pause()
                for member in list(self.members):
                    await member.drain()
                yield
            finally:
                self.owner = None
                for member in self.members:
                    member.resume()
