"""Partitions are assigned completely, evenly and with few moves."""

from __future__ import annotations

from collections import Counter
from itertools import combinations, product

from hypothesis import given, settings
from hypothesis import strategies as st

from aegis_cluster.basics.assignor import assign
from aegis_cluster.ids import TopicPartition

ORDERS = {"orders": 4}


def places(*numbers: int, topic: str = "orders") -> frozenset[TopicPartition]:
    return frozenset(TopicPartition(topic, number) for number in numbers)


def test_one_member_reads_all() -> None:
    assert assign({"a": frozenset({"orders"})}, ORDERS, {}) == {"a": places(0, 1, 2, 3)}


def test_without_members_or_topics_nothing_is_assigned() -> None:
    assert assign({}, ORDERS, {}) == {}
    assert assign({"a": frozenset({"gone"})}, ORDERS, {}) == {"a": frozenset()}


def test_a_second_member_gets_half_and_the_first_keeps_the_rest() -> None:
    both = {"a": frozenset({"orders"}), "b": frozenset({"orders"})}
    found = assign(both, ORDERS, {"a": places(0, 1, 2, 3)})
    assert len(found["a"]) == len(found["b"]) == 2
    assert found["a"] < places(0, 1, 2, 3)


def test_each_member_reads_only_topics_that_it_subscribed_to() -> None:
    subscriptions = {"a": frozenset({"x"}), "b": frozenset({"x", "y"})}
    found = assign(subscriptions, {"x": 2, "y": 2}, {})
    assert found["a"] == places(0, 1, topic="x")
    assert found["b"] == places(0, 1, topic="y")


MEMBERS = st.lists(st.sampled_from("abcdefg"), min_size=1, unique=True)


@settings(deadline=None)
@given(
    before=MEMBERS,
    after=MEMBERS,
    counts=st.dictionaries(st.sampled_from(["x", "y", "z"]), st.integers(1, 12), min_size=1),
)
def test_members_with_equal_subscriptions_share_evenly_with_the_fewest_moves(
    before: list[str], after: list[str], counts: dict[str, int]
) -> None:
    topics = frozenset(counts)
    first = assign(dict.fromkeys(before, topics), counts, {})
    second = assign(dict.fromkeys(after, topics), counts, first)
    for found in (first, second):
        held = [place for mine in found.values() for place in mine]
        assert len(held) == len(set(held)) == sum(counts.values())
        sizes = [len(mine) for mine in found.values()]
        assert max(sizes) - min(sizes) <= 1
        for topic in counts:
            shares = [_shares(mine)[topic] for mine in found.values()]
            assert max(shares) - min(shares) <= 1
    moved = sum(len(second[name] - first.get(name, frozenset())) for name in second)
    # The remainders of several topics are placed greedily, which may cost a move for each.
    assert moved <= _moves_needed(first, after, counts) + len(counts) - 1
    assert assign(dict.fromkeys(after, topics), counts, second) == second


def _shares(partitions: frozenset[TopicPartition]) -> Counter[str]:
    return Counter(partition.topic for partition in partitions)


def _moves_needed(
    first: dict[str, frozenset[TopicPartition]], names: list[str], counts: dict[str, int]
) -> int:
    """Counts the fewest moves to any even assignment, by trying all places for the remainders."""
    had = {name: _shares(first.get(name, frozenset())) for name in names}
    kept = {(0,) * len(names): 0}  # by the remainders that each member has got so far
    for topic, count in counts.items():
        share, remainder = divmod(count, len(names))
        before, kept = kept, {}
        for lucky in combinations(names, remainder):
            more = sum(min(had[name][topic], share + (name in lucky)) for name in names)
            for extras, so_far in before.items():
                key = tuple(n + (name in lucky) for n, name in zip(extras, names, strict=True))
                kept[key] = max(kept.get(key, 0), so_far + more)
    return sum(counts.values()) - max(n for key, n in kept.items() if max(key) - min(key) <= 1)


@given(
    subscriptions=st.dictionaries(
        st.sampled_from("abcdef"), st.frozensets(st.sampled_from("xyz"), min_size=1), min_size=1
    ),
    counts=st.dictionaries(st.sampled_from("xyz"), st.integers(1, 8), min_size=1),
)
def test_every_subscribed_partition_has_one_reader_that_subscribed_to_it(
    subscriptions: dict[str, frozenset[str]], counts: dict[str, int]
) -> None:
    found = assign(subscriptions, counts, {})
    held = [place for mine in found.values() for place in mine]
    followed = {topic for topics in subscriptions.values() for topic in topics}
    assert len(held) == len(set(held)) == sum(n for t, n in counts.items() if t in followed)
    assert all(place.topic in subscriptions[name] for name in found for place in found[name])
    assert assign(subscriptions, counts, found) == found
    for (one, mine), (other, theirs) in product(found.items(), repeat=2):
        common = subscriptions[one] & subscriptions[other]
        leads = [_shares(mine)[topic] - _shares(theirs)[topic] for topic in common]
        if any(_shares(mine)[topic] for topic in common):
            assert len(mine) - len(theirs) < 2, "a move would even out the totals"
        if max(leads, default=0) >= 2:
            assert len(mine) <= len(theirs), "a move would spread a topic"
            assert min(leads) >= 0, "an exchange would spread a topic"


def test_members_that_join_one_by_one_share_each_topic() -> None:
    counts = dict.fromkeys(["audit", "orders", "refunds", "users"], 12)
    found: dict[str, frozenset[TopicPartition]] = {}
    for name in "abcd":
        before = found
        found = assign(dict.fromkeys([*found, name], frozenset(counts)), counts, before)
        assert all(found[other] <= before[other] for other in before)
    assert [_shares(mine) for mine in found.values()] == [dict.fromkeys(counts, 3)] * 4
