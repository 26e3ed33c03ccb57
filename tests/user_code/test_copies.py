"""Data is copied at every level. Handles and sentinels keep their identity."""

import array
import asyncio
import dataclasses
import enum
import logging
import random
import sqlite3
import threading
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from contextlib import closing
from copy import deepcopy
from datetime import UTC, datetime
from decimal import Decimal
from types import MappingProxyType, SimpleNamespace

import msgspec
import pytest

from aegis_cluster.cdc import UNCHANGED
from aegis_cluster.event import ERASED
from aegis_cluster.wire.copies import copy_changes, copy_for_reader, copy_value


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    items: object


class Struct(msgspec.Struct, frozen=True):
    items: object


class Plain:
    def __init__(self, items):
        self.items = items


class Slotted:
    __slots__ = ("__hidden", "unset")

    def __init__(self, items):
        self.__hidden = items

    @property
    def items(self):
        return self.__hidden


class Closing(Plain):
    def __del__(self):
        pass


Pair = namedtuple("Pair", "items other")
HOLDERS = [
    (lambda items: {"a": {"b": items}}, lambda container: container["a"]["b"]),
    (lambda items: [[items]], lambda container: container[0][0]),
    (lambda items: (1, items), lambda container: container[1]),
    (lambda items: deque([items], 5), lambda container: container[0]),
    (lambda items: defaultdict(list, a=items), lambda container: container["a"]),
    (lambda items: OrderedDict(a=items), lambda container: container["a"]),
    (lambda items: MappingProxyType({"a": items}), lambda container: container["a"]),
    (lambda items: Plain(Plain(items)), lambda container: container.items.items),
    (lambda items: SimpleNamespace(items=items), lambda container: container.items),
    (lambda items: Pair(items, 1), lambda container: container.items),
    *((kind, lambda container: container.items) for kind in (Frozen, Struct, Plain, Slotted)),
]


@pytest.mark.parametrize("copy", [copy_value, copy_for_reader])
@pytest.mark.parametrize(("hold", "held"), HOLDERS)
def test_data_is_copied_at_every_level(copy, hold, held):
    for items in (["tea"], {"tea"}, bytearray(b"tea"), Counter(tea=1), array.array("b", [1])):
        wanted = deepcopy(items)
        duplicate = copy(original := hold(items))
        items.pop() if isinstance(items, array.array) else items.clear()
        assert (type(duplicate), held(duplicate)) == (type(original), wanted)


def test_a_pydantic_model_is_copied_with_what_it_knows():
    pydantic = pytest.importorskip("pydantic")

    class Order(pydantic.BaseModel, extra="allow", frozen=True):
        items: list[str]
        note: str = ""
        _seen: list[int] = pydantic.PrivateAttr(default_factory=list)

    order = Order(items=["tea"], more=["milk"])
    wanted = order.model_copy(deep=True)
    duplicate = copy_value(order)
    for changed in (order.items, order.more, order._seen):
        changed.append("changed")
    assert duplicate == wanted
    assert duplicate.model_fields_set == wanted.model_fields_set


def test_handles_and_sentinels_keep_their_identity():
    class Missing:
        pass

    sentinels = [object(), Missing(), UNCHANGED, ERASED, enum.Enum("Size", "S").S, len, Plain]
    with closing(sqlite3.connect(":memory:")) as db:
        handles = [
            db,
            threading.Lock(),
            asyncio.Queue(),
            logging.getLogger(),
            iter([]),
            Closing([]),
        ]
        for kept in [*sentinels, *handles, *map(Plain, handles), Decimal(1), datetime.now(UTC)]:
            value = {"kept": kept, "items": []}
            duplicate = copy_value(value)
            assert duplicate["kept"] is kept
            assert duplicate["items"] is not value["items"]


def test_each_of_several_readers_gets_its_own_handle_if_that_is_possible():
    original = Closing([])
    assert copy_for_reader(original).items is not original.items
    assert copy_for_reader(lock := threading.Lock()) is lock


def test_a_value_that_contains_itself_is_left_to_the_encoder():
    endless = []
    endless += [endless, endless]
    assert copy_value(endless) is endless


def random_value(chance, depth=3):
    if not depth or chance.random() < 0.2:
        return chance.randrange(3)
    items = [random_value(chance, depth - 1) for _ in range(chance.randrange(4))]
    return items if chance.random() < 0.5 else dict(enumerate(items))


def containers(value):
    if isinstance(value, dict | list):
        yield id(value)
        for item in value.values() if isinstance(value, dict) else value:
            yield from containers(item)


def test_a_changed_state_shares_objects_only_with_the_previous_state():
    chance = random.Random(0)
    for _ in range(500):
        old = [random_value(chance) for _ in range(3)]
        new = [item if chance.random() < 0.6 else random_value(chance) for item in [*old, 0]]
        duplicate = copy_changes(new, old)
        assert duplicate == new
        assert {*containers(duplicate)} & {*containers(new)} == {*containers(old)} & {
            *containers(new)
        }
