"""Lists in replies have only the rows that their caller may see."""

from types import SimpleNamespace

from aegis_cluster.broker.acl import reply_filters
from aegis_cluster.wire.messages.subscription_admin import (
    ListedSubscription,
    ListedSubscriptions,
    UnclaimedTasks,
)

NAMES = ("open", "secret")
SEES_OPEN = SimpleNamespace(sees=lambda _, name: name == "open", topic="open".__eq__)


def test_a_list_of_queues_names_no_hidden_queue_or_topic():
    reply = ListedSubscriptions(
        tuple(ListedSubscription(topic, name, 0, 0, 0) for topic in NAMES for name in NAMES),
        tuple(UnclaimedTasks(topic, ()) for topic in NAMES),
    )
    reply_filters.queues(SEES_OPEN, reply)
    assert [(row.topic, row.name) for row in reply.subscriptions] == [("open", "open")]
    assert [row.topic for row in reply.unclaimed] == ["open"]
