"""Sends the calls that come while a request is under way together, as the next one."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import AegisError
from aegis_cluster.limits import MIB, TASKS_AT_ONCE_MAX

if TYPE_CHECKING:
    from aegis_cluster.basics.concurrency.tasks import Tasks


BATCH_BYTES: Final = MIB // 2
"""A larger call is sent alone."""
LATE_S: Final = 0.1
"""A call may exceed its deadline by this time, because the error of its own request says more."""


class _BatchedCall[Item, Result](NamedTuple):
    item: Item
    size: int
    deadline: float
    future: asyncio.Future[Result]


class Batcher[Item, Result]:
    """One request at a time for any number of callers.

    send: returns a result for each item, by the deadline.
    late: the error of a call whose time is over.
    """

    def __init__(
        self,
        send: Callable[[list[Item], float], Awaitable[Sequence[Result]]],
        late: type[AegisError],
        tasks: Tasks,
    ) -> None:
        self._send = send
        self._late = late
        self._tasks = tasks
        self._calls: deque[_BatchedCall[Item, Result]] = deque()
        self._under_way: list[_BatchedCall[Item, Result]] = []

    def submit(self, item: Item, size: int, deadline: float) -> asyncio.Future[Result]:
        """Like `call`, but earlier requests may delay the result beyond the deadline."""
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._calls.append(_BatchedCall(item, size, deadline, future))
        self._tasks.once(self, self._run)
        return future

    async def call(self, item: Item, size: int, deadline: float) -> Result:
        future = self.submit(item, size, deadline)
        try:
            async with asyncio.timeout_at(deadline + LATE_S):
                return await future
        except TimeoutError:
            raise self._late("The coordinator of the tasks did not answer in time.") from None

    def end(self, error: AegisError) -> None:
        """Let all calls raise this error."""
        _fail([*self._under_way, *self._calls], error)

    async def _run(self) -> None:
        while calls := self._next():
            self._under_way = calls
            try:
                deadline = max(call.deadline for call in calls)
                results = await self._send([call.item for call in calls], deadline)
            except AegisError as error:
                _fail(calls, error)
                continue
            for call, result in zip(calls, results, strict=True):
                if not call.future.done():
                    call.future.set_result(result)
        self._under_way = []

    def _next(self) -> list[_BatchedCall[Item, Result]]:
        calls: list[_BatchedCall[Item, Result]] = []
        left = BATCH_BYTES
        while self._calls and len(calls) < TASKS_AT_ONCE_MAX:
            if calls and self._calls[0].size > left:
                break
            if not (call := self._calls.popleft()).future.done():
                calls.append(call)
                left -= call.size
        return calls


def _fail[Item, Result](calls: Sequence[_BatchedCall[Item, Result]], error: AegisError) -> None:
    for call in calls:
        if not call.future.done():
            call.future.set_exception(error)
