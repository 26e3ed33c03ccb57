"""Code that reads usual messages without their declarations agrees with these declarations."""

from __future__ import annotations

from itertools import product

from aegis_cluster.broker.raft_messages import _items
from aegis_cluster.errors import AegisError
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.peers import SendRaft
from aegis_cluster.wire.protocol import NUMBER_MAX

VALUES = (0, 7, -1, -2, NUMBER_MAX, NUMBER_MAX + 1, True, 1.5, None, "x", [], [1])
LISTS = [list(fields) for count in range(5) for fields in product(VALUES, repeat=count)]


def declared_items(fields):
    return [list(item) for item in read(SendRaft, [[fields]]).messages]


def result_of(reader, fields):
    try:
        return repr(reader(fields))
    except AegisError as error:
        return type(error)


def test_a_shortcut_takes_and_refuses_the_same():
    for fields in (*VALUES, *LISTS):
        shortcut = result_of(lambda item: _items([[item]]), fields)
        assert shortcut == result_of(declared_items, fields), fields
