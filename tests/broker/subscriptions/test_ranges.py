"""`Ranges` behaves as a set of integers does."""

import random
from itertools import count

from aegis_cluster.broker.subscriptions.ranges import Ranges


def test_ranges_agree_with_a_set():
    rng = random.Random(1)
    ranges = Ranges()
    numbers = set()
    for _ in range(2_000):
        first = rng.randrange(40)
        end = first + rng.randint(1, 6)
        if rng.random() < 0.5:
            ranges.add(first, end)
            numbers.update(range(first, end))
        else:
            ranges.remove(first, end)
            numbers.difference_update(range(first, end))
        assert ranges == Ranges((number, number + 1) for number in numbers)
        assert ranges.first == min(numbers, default=None)
        assert ranges.next_missing(first) == next(n for n in count(first) if n not in numbers)
