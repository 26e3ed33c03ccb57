"""The table of users is a part of the cluster's metadata."""

from __future__ import annotations

import msgpack
import pytest

from aegis_cluster import versions
from aegis_cluster.cluster import users
from aegis_cluster.cluster.metadata import Finalize, SetUser
from aegis_cluster.cluster.metadata_table import MetadataTable, TableLoader
from aegis_cluster.errors import Refused
from aegis_cluster.limits import TOKENS_MAX, USERS_MAX
from aegis_cluster.logins.passwords import new_user
from aegis_cluster.logins.tokens import new_token
from aegis_cluster.wire.messages.users import User, user_to_fields
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client
from tests.broker.test_finalizing import upgraded

ANN = new_user("ann", b"secret")


def test_users_outlive_their_controller():
    cluster = upgraded(shards=2)
    adding = [user_to_fields(ANN), False]
    client = Client(cluster, cluster.elect())
    assert client.ask(Api.USER_SET, adding).code == 0
    assert client.ask(Api.USER_SET, adding).code == 0, "a repeat is no conflict"
    other = user_to_fields(new_user("ann", b"other"))
    assert "exists already" in str(client.refusal(Api.USER_SET, [other, False]))
    cluster.until(
        lambda: all(host.alive.table.users == {"ann": ANN} for host in cluster.alive),
        "every shard has the user",
    )

    cluster.kill(cluster.elect())
    client = Client(cluster, cluster.elect())
    assert list(client.ask(Api.USER_LIST, [["ann", "bob"]]).fields) == [[user_to_fields(ANN)]]
    assert client.ask(Api.USER_REMOVE, ["ann"]).code == 0
    assert list(client.ask(Api.USER_LIST, [None]).fields) == [[]]


def test_a_full_table_takes_no_more_users_and_fits_into_a_snapshot():
    table = MetadataTable()
    table.apply(1, Finalize(versions.NEWEST))
    for number in range(USERS_MAX):
        table.apply(2 + number, SetUser(User(f"u{number}", ANN.credentials)))
    with pytest.raises(Refused, match="Remove one first"):
        users.set_user(table, ANN, replace=True)
    assert users.set_user(table, new_user("u7", b"new"), replace=True) is not None

    loader = TableLoader()
    for chunk in table.slices():
        loader.add(msgpack.unpackb(msgpack.packb(chunk)))
    assert loader.table.users == table.users


def test_expired_tokens_make_space_and_the_others_outlive_a_snapshot():
    table = MetadataTable()
    table.apply(1, SetUser(ANN))
    table.apply(2, Finalize(versions.NEWEST))
    for number in range(TOKENS_MAX):
        _, token = new_token("ann", 1, 100 * (number < 3))
        table.apply(3 + number, users.add_token(table, token))
    assert users.add_token(table, token) is None, "a repeat"
    with pytest.raises(Refused, match="Remove one first"):
        users.add_token(table, new_token("ann", 99)[1])
    table.apply(table.index + 1, users.add_token(table, new_token("ann", 100)[1]))
    assert len(table.tokens) == TOKENS_MAX - 2

    loader = TableLoader()
    for chunk in table.slices():
        loader.add(msgpack.unpackb(msgpack.packb(chunk)))
    assert loader.table.tokens == table.tokens
