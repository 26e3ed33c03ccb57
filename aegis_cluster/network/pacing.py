"""A distributed rate limiter for the byte quotas (budgets) of many processes, without I/O.

The idea: one `RateTracker` for the whole cluster knows until when each rate is spent. A process
books (reserves) bytes there, learns how long to wait, and then has them as credit. It has one
booking at a time for each rate, so processes take turns, and one that is alone gets all. A small
overdraft lets those who stay below their rate pass without waiting for the rate tracker.

The rule it protects: in any time, no more passes than the rate gives in that time and `BURST_MS`,
and in each process two `SHARE_MS` and what was waiting when the time began.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

BURST_MS: Final = 500
"""The unused part of a rate that is kept. It makes up for the time between two bookings."""
SHARE_MS: Final = 50
"""A process books so much of the rate beyond its need, and may overdraw as much."""
ALONE_MS: Final = 2_000
"""After a booking without an answer, a process uses a rate tracker of its own for this time."""
UNUSED_MS: Final = 600_000


class Rated(Protocol):
    """Identifies a budget. With another rate, it is another budget."""

    @property
    def rate(self) -> int:
        """Bytes per second."""

    def __hash__(self) -> int: ...


@dataclass(slots=True)
class RateUsage:
    """The use of one rate.

    until_ms: the time until which a rate is spent.
    size: all bytes that were booked.
    delayed_ms: the time in which some of them had to wait.
    """

    until_ms: float = -math.inf
    size: int = 0
    delayed_ms: float = 0


class RateTracker[B: Rated]:
    """Tracks how much of each budget in use is spent."""

    def __init__(self) -> None:
        self.spent: dict[B, RateUsage] = {}

    def book(self, budget: B, size: int, now_ms: int) -> int:
        """Return the milliseconds after which so many bytes may pass."""
        spent = self.spent.setdefault(budget, RateUsage())
        begin = max(spent.until_ms, now_ms - BURST_MS)
        spent.until_ms = begin + size * 1_000 / budget.rate
        spent.size += size
        spent.delayed_ms += max(0, spent.until_ms - max(begin, now_ms))
        return max(0, math.ceil(spent.until_ms - now_ms))

    def keep_only(self, holds: Callable[[B], bool], now_ms: int) -> None:
        """Forget the other budgets, and those that are not used any more."""
        self.spent = {
            budget: spent
            for budget, spent in self.spent.items()
            if holds(budget) and now_ms < spent.until_ms + UNUSED_MS
        }


@dataclass(slots=True, eq=False)
class ThrottledTransfer:
    """Bytes that wait.

    go: is called when they may pass, or at `until_ms`. It gets the milliseconds that are still owed
        then.
    owed_ms_max: bytes that pass early delay later ones by up to this time.
    """

    size: int
    go: Callable[[int], None]
    until_ms: float = math.inf
    owed_ms_max: float = 0


@dataclass(slots=True, eq=False)
class _Account:
    """A budget in this process.

    booked: bytes that become credit at `due_ms`, once none of their bookings is `unanswered`.
    turns: the transfers that wait, in order.
    after_all: the transfers of `wait_for_all`.
    wanted: the credit for which `wake` waits.
    """

    rate: int
    used_ms: int
    credit: int = 0
    booked: int = 0
    unanswered: int = 0
    due_ms: int = 0
    turns: deque[ThrottledTransfer] = field(default_factory=deque)
    after_all: list[ThrottledTransfer] = field(default_factory=list)
    wanted: int = 0
    wake: Callable[[], None] | None = None

    @property
    def share(self) -> int:
        return max(1, self.rate * SHARE_MS // 1_000)

    @property
    def capacity(self) -> int:
        return self.credit + self.share


class RateLimiter[B: Rated]:
    """The budgets of one process. Call `tick` often while `is_busy`, and now and then otherwise.

    book: asks the rate tracker for bytes, and calls back once: with the wait, or None if no answer
        came, and the time.
    """

    def __init__(self, book: Callable[[B, int, Callable[[int | None, int], None]], None]) -> None:
        self._book = book
        self._accounts: dict[B, _Account] = {}
        self._own: RateTracker[B] = RateTracker()
        self._alone_until_ms = -math.inf

    @property
    def is_busy(self) -> bool:
        return any(
            account.booked or account.wake or account.turns for account in self._accounts.values()
        )

    def take(self, budget: B, size: int, now_ms: int) -> bool:
        """Count bytes if they may pass now. Otherwise the caller goes on with `wait`."""
        if size > self.capacity(budget, now_ms):
            return False
        self.spend(budget, size, now_ms)
        return True

    def wait(self, budget: B, turn: ThrottledTransfer, now_ms: int) -> None:
        """Let bytes pass after all that wait already."""
        account = self._account(budget, now_ms)
        account.turns.append(turn)
        self._step(budget, account, now_ms)

    def wait_for_all(self, budget: B, turn: ThrottledTransfer, now_ms: int) -> None:
        """Call `go` once all is paid for that any process has booked so far."""
        account = self._account(budget, now_ms)
        account.after_all.append(turn)
        self._ask(budget, account, 1, now_ms)

    def capacity(self, budget: B, now_ms: int) -> int:
        """Return how many bytes may pass now."""
        account = self._account(budget, now_ms)
        return 0 if account.turns else max(0, account.capacity)

    def want(self, budget: B, size: int, wake: Callable[[], None], now_ms: int) -> None:
        """Call `wake` in a later tick, when there is capacity for so many bytes. Of several calls,
        the largest size and the last `wake` count."""
        account = self._account(budget, now_ms)
        account.wanted = max(account.wanted, size)
        account.wake = wake
        self._book_more(budget, account, now_ms)

    def spend(self, budget: B, size: int, now_ms: int) -> None:
        """Count bytes that have passed, whether there was capacity or not."""
        account = self._account(budget, now_ms)
        account.credit -= size
        self._book_more(budget, account, now_ms)

    def borrow(self, budget: B, size: int, debt_max: int, now_ms: int) -> bool:
        """Count bytes that pass now and are paid for later, unless so many are unpaid already."""
        account = self._account(budget, now_ms)
        if -account.credit >= debt_max:
            return False
        self._owe(budget, account, size, now_ms)
        return True

    def _owe(self, budget: B, account: _Account, size: int, now_ms: int) -> int:
        """Book bytes that pass early. Returns the milliseconds that this adds to the debt."""
        account.credit -= size
        unbooked = max(0, -account.credit - account.booked)
        if unbooked:
            self._ask(budget, account, unbooked, now_ms)
        return unbooked * 1_000 // account.rate

    def tick(self, now_ms: int) -> None:
        for budget, account in list(self._accounts.items()):
            if account.turns and any(turn.until_ms <= now_ms for turn in account.turns):
                self._release_late(budget, account, now_ms)
            self._step(budget, account, now_ms)
            if (
                account.wake is not None
                and not account.turns
                and account.wanted <= account.capacity
            ):
                self._wake(account)
            elif not account.booked and now_ms >= account.used_ms + UNUSED_MS:
                del self._accounts[budget]
                self._own.spent.pop(budget, None)

    def keep_only(self, holds: Callable[[B], bool]) -> None:
        """Forget the other budgets, and let all pass that waits for them."""
        for budget in [budget for budget in self._accounts if not holds(budget)]:
            account = self._accounts.pop(budget)
            self._own.spent.pop(budget, None)
            turns = [*account.turns, *account.after_all]
            account.after_all = []
            for turn in turns:
                turn.go(0)
            self._wake(account)

    def _account(self, budget: B, now_ms: int) -> _Account:
        account = self._accounts.get(budget)
        if account is None:
            account = self._accounts[budget] = _Account(budget.rate, now_ms)
        account.used_ms = now_ms
        return account

    def _wake(self, account: _Account) -> None:
        wake = account.wake
        account.wake = None
        account.wanted = 0
        if wake is not None:
            wake()

    def _release_late(self, budget: B, account: _Account, now_ms: int) -> None:
        late = [turn for turn in account.turns if turn.until_ms <= now_ms]
        account.turns = deque(turn for turn in account.turns if turn.until_ms > now_ms)
        for turn in late:
            owed_ms = max(0, account.due_ms - now_ms)
            if owed_ms < turn.owed_ms_max:
                owed_ms += self._owe(budget, account, turn.size, now_ms)
            turn.go(owed_ms)

    def _collect(self, account: _Account, now_ms: int) -> None:
        if account.due_ms <= now_ms and not account.unanswered:
            account.credit += account.booked
            account.booked = 0
            while account.after_all:
                account.after_all.pop().go(0)

    def _step(self, budget: B, account: _Account, now_ms: int) -> None:
        self._collect(account, now_ms)
        while account.turns and account.turns[0].size <= account.capacity:
            turn = account.turns.popleft()
            account.credit -= turn.size
            turn.go(0)
        self._book_more(budget, account, now_ms)

    def _book_more(self, budget: B, account: _Account, now_ms: int) -> None:
        needed = account.turns[0].size if account.turns else account.wanted
        if not account.booked and needed > account.credit:
            self._ask(budget, account, needed - account.credit + account.share, now_ms)

    def _ask(self, budget: B, account: _Account, size: int, now_ms: int) -> None:
        account.booked += size
        if now_ms < self._alone_until_ms:
            account.due_ms = max(account.due_ms, now_ms + self._own.book(budget, size, now_ms))
        else:
            account.unanswered += 1
            self._book(budget, size, partial(self._booked, budget, account, size))

    def _booked(
        self, budget: B, account: _Account, size: int, wait_ms: int | None, now_ms: int
    ) -> None:
        if wait_ms is None:
            self._alone_until_ms = now_ms + ALONE_MS
            wait_ms = self._own.book(budget, size, now_ms)
        account.unanswered -= 1
        account.due_ms = max(account.due_ms, now_ms + wait_ms)
        self._collect(account, now_ms)
