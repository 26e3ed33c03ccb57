"""A lease has one valid holder at a time, even by the holders' own clocks, and rising tokens."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

from aegis_cluster import limits
from aegis_cluster.node.view.leases import (
    GRANTED,
    HELD,
    LOST,
    REFUSED,
    RELEASED,
    TICK_MS_MAX,
    TOKEN_EPOCH_BITS,
    LeaseTable,
)

TTL = limits.LEASE_TTL_MS_MIN


def test_a_lease_has_one_holder_at_a_time() -> None:
    table = LeaseTable()
    first = table.acquire("job", "a", TTL, now_ms=0, epoch=7)
    second = table.acquire("job", "b", TTL, now_ms=10, epoch=7)
    assert (first.kind, second.kind, second.holder) == (GRANTED, HELD, "a")
    assert second.left_ms == TTL + TICK_MS_MAX - 10
    assert table.acquire("other job", "b", TTL, now_ms=10, epoch=7).kind == GRANTED


def test_a_holder_that_acquires_its_lease_again_keeps_its_token_and_gets_more_time() -> None:
    table = LeaseTable()
    first = table.acquire("job", "a", TTL, now_ms=0, epoch=7)
    again = table.acquire("job", "a", TTL, now_ms=3_000, epoch=7)
    assert again.token == first.token
    assert table.held["job"].expires_ms == 3_000 + TTL + TICK_MS_MAX


def test_a_late_repeat_does_not_shorten_a_lease() -> None:
    table = LeaseTable()
    table.acquire("job", "a", limits.LEASE_TTL_MS_MAX, now_ms=0, epoch=7)
    table.acquire("job", "a", TTL, now_ms=0, epoch=7)
    assert table.held["job"].expires_ms == limits.LEASE_TTL_MS_MAX + TICK_MS_MAX


def test_a_lease_passes_to_another_holder_only_after_it_expires() -> None:
    table = LeaseTable()
    first = table.acquire("job", "a", TTL, now_ms=0, epoch=7)
    end_ms = TTL + TICK_MS_MAX
    assert table.acquire("job", "b", TTL, now_ms=end_ms - 1, epoch=7).kind == HELD
    second = table.acquire("job", "b", TTL, now_ms=end_ms, epoch=7)
    assert second.kind == GRANTED
    assert second.token > first.token
    assert table.renew("job", "a", first.token, TTL, now_ms=end_ms).kind == LOST
    assert table.release("job", "a", first.token).kind == LOST
    assert table.held["job"].holder == "b"


def test_an_expired_lease_cannot_be_renewed() -> None:
    table = LeaseTable()
    first = table.acquire("job", "a", TTL, now_ms=0, epoch=7)
    assert table.renew("job", "a", first.token, TTL, now_ms=TTL).kind == GRANTED
    assert table.renew("job", "a", first.token, TTL, now_ms=3 * TTL).kind == LOST
    assert table.acquire("job", "a", TTL, now_ms=3 * TTL, epoch=7).token > first.token


def test_a_released_lease_is_free_at_once() -> None:
    table = LeaseTable()
    first = table.acquire("job", "a", TTL, now_ms=0, epoch=7)
    assert table.release("job", "a", first.token).kind == RELEASED
    assert table.acquire("job", "b", TTL, now_ms=1, epoch=7).kind == GRANTED


def test_lease_tokens_start_with_the_reign_and_always_rise() -> None:
    table = LeaseTable()
    tokens = []
    for number, epoch in enumerate([5, 5, 5, 9, 9, 9]):
        tokens.append(table.acquire(f"job {number}", "a", TTL, now_ms=0, epoch=epoch).token)
    assert tokens == sorted(set(tokens))
    assert [token >> TOKEN_EPOCH_BITS for token in tokens] == [5, 5, 5, 9, 9, 9]
    # After the loss of all tables, a new one starts with a higher reign and higher tokens.
    assert LeaseTable().acquire("job", "a", TTL, now_ms=0, epoch=10).token > tokens[-1]


def test_the_number_of_leases_is_limited() -> None:
    table = LeaseTable()
    for number in range(limits.LEASES_MAX):
        assert table.acquire(f"job {number}", "a", TTL, now_ms=0, epoch=1).kind == GRANTED
    assert table.acquire("one more", "a", TTL, now_ms=0, epoch=1).kind == REFUSED
    assert table.acquire("one more", "a", TTL, now_ms=2 * TTL, epoch=1).kind == GRANTED


@dataclass
class Holder:
    """A client that counts the lifetime of its lease from before its request, on its own clock."""

    name: str
    token: int = 0
    until: float = 0.0
    asked: list[tuple[float, str]] = field(default_factory=list)


@pytest.mark.parametrize("seed", range(20))
def test_two_holders_never_consider_their_lease_valid_at_once(seed: int) -> None:
    """The clock of the table is off by up to a tick, leaders change, and replies are late."""
    rng = random.Random(seed)
    table, holders = LeaseTable(), [Holder("a"), Holder("b"), Holder("c")]
    now, measured, clock_ms, epoch = 0.0, 0.0, 0, 1
    for _ in range(3_000):
        now += rng.choice([1, 20, 200, 600])
        if rng.random() < 0.02:  # a new leader does not count the time since the last tick
            epoch, measured = epoch + 1, now
        if rng.random() < 0.5:
            clock_ms += min(int(now - measured), TICK_MS_MAX)
            measured = now
        holder = rng.choice(holders)
        if rng.random() < 0.3:
            holder.asked.append((now, "ask"))
        if holder.asked and rng.random() < 0.5:
            asked_at, _action = holder.asked.pop(0)
            outcome = table.acquire("job", holder.name, TTL, now_ms=clock_ms, epoch=epoch)
            if outcome.kind == GRANTED:
                assert outcome.token >= holder.token
                holder.token = outcome.token
                holder.until = max(holder.until, asked_at + limits.LEASE_HOLDER_SHARE * TTL)
        valid = [each for each in holders if now < each.until]
        assert len(valid) <= 1, f"seed {seed}: {valid}"
