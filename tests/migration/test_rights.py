"""The rights that the guide names suffice, and ACLs and quotas are copied on request."""

import pytest

from aegis_cluster.client.admin.acls import read_acls
from aegis_cluster.client.admin.quotas import list_quotas
from aegis_cluster.errors import Forbidden
from aegis_cluster.migration.options import ImportOptions
from aegis_cluster.migration.preview import preview
from aegis_cluster.wire.messages.quotas import Direction, Entity, Quota, QuotaChange
from tests.migration.rig import Move
from tests.security.acl.cluster import allow, keyed

STATUS = allow("mover", "create write read", "topic", "aegis.kafka-import")
GROUP = allow("mover", "read", "group", "billing")


async def move_all(engine):
    move = Move(engine)
    move.commit(3)
    await preview(engine, move.kafka, ImportOptions())
    await move.copy()
    await move.status()
    return await move.cut_over()


def test_a_user_with_the_rights_of_the_guide_moves_a_topic():
    with keyed(nodes=1) as cluster:
        orders = allow("mover", "create write read alter alter_configs", "topic", "orders")
        cluster.enforce([*orders, *GROUP, *STATUS])
        result = cluster.run("mover", move_all)
    assert (result.opened, result.groups) == (["orders"], ["billing"])


def test_a_user_without_alter_cannot_write_at_offsets():
    with keyed(nodes=1) as cluster:
        cluster.enforce([*allow("mover", "create write read", "topic", "orders"), *GROUP, *STATUS])
        with pytest.raises(Forbidden, match="alter"):
            cluster.run("mover", move_all)


@pytest.mark.parametrize("is_asked", [False, True])
def test_acls_and_quotas_are_copied_only_on_request(is_asked):
    (rule,) = allow("ann", "read", "topic", "orders")

    async def work(engine):
        move = Move(engine)
        move.kafka.rules = [rule]
        move.kafka.rates = [QuotaChange(Entity("ann"), Direction.WRITE, 1_000)]
        await move.cut_over(acls=is_asked, quotas=is_asked)
        acls = await read_acls(engine.cluster, engine.deadline(None))
        return list(acls.rules), list(await list_quotas(engine.cluster, engine.deadline(None)))

    with keyed(nodes=1) as cluster:
        copied = cluster.run("admin", work)
    assert copied == (([rule], [Quota(Entity("ann"), 1_000, None)]) if is_asked else ([], []))
