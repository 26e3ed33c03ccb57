"""Requests and replies have fixed encodings and limits, and work with other releases."""

from __future__ import annotations

from typing import Any

import pytest

from aegis_cluster.errors import NotLeader, PeerViolation
from aegis_cluster.ids import LogId, RecordOffset, TopicPartition
from aegis_cluster.wire.codes import error_to_reply
from aegis_cluster.wire.messages import events, feeds, groups, records, subscriptions, transactions
from aegis_cluster.wire.messages.base import Message, PartitionItem, Request, read, read_result
from aegis_cluster.wire.protocol import Acks, decode_fields, encode_fields

LOG = LogId(7)
RULES = subscriptions.QueueSettings(30_000, 5, "dead", "pinned", False)
NO_LIMITS = [0, 0, "", "", 86_400_000]
NO_CONTROLS = [False, False]
SENT: list[tuple[Message, list[Any]]] = [
    (
        groups.GroupHeartbeat("g", "m", "s", False, ("t",), 9_000, "c", 2, {"t": (0, 1)}, 3, 8),
        ["g", "m", "s", False, ["t"], 9_000, "c", 2, {"t": [0, 1]}, 3, 8],
    ),
    (
        groups.CommitOffsets("g", "m", "s", 4, 5, (groups.PartitionOffset("t", 0, LOG, 9),)),
        ["g", "m", "s", 4, 5, [["t", 0, 7, 9]]],
    ),
    (
        groups.CommitOffsets("g", "m", "s", 4, 5, (), 77, 1),
        ["g", "m", "s", 4, 5, [], 77, 1],
    ),
    (groups.AskOffsets("g", (PartitionItem("t", 0),), True), ["g", [["t", 0]], True]),
    (
        transactions.BeginProducer(
            "x", 60_000, "c", "token", transactions.ProducerIdAndEpoch(77, 1)
        ),
        ["x", 60_000, "c", "token", [77, 1]],
    ),
    (transactions.EndTransaction("x", 77, 1, True), ["x", 77, 1, True]),
    (
        subscriptions.OpenSubscription(
            "t", "s", "have", "token", RULES, (subscriptions.StartOffset(LOG, 5),), True
        ),
        [
            "t",
            "s",
            "have",
            "token",
            [30_000, 5, "dead", "pinned", False, *NO_LIMITS, *NO_CONTROLS],
            [[7, 5]],
            True,
        ],
    ),
    (
        subscriptions.PollSubscription("t", "s", "token", "c", "host", 3, 10, (0, 2), "era", 5),
        ["t", "s", "token", "c", "host", 3, 10, [0, 2], "era", 5, False, 0],
    ),
    (
        subscriptions.SettleMessages(
            "t", "s", "token", "c", 1, (subscriptions.SettleRange("ack", LOG, 5, 8, 1, 0, ""),)
        ),
        ["t", "s", "token", "c", 1, [["ack", 7, 5, 8, 1, 0, "", "", False, "", None, b"", ""]]],
    ),
    (records.AskMetadata(3, ["t"]), [3, ["t"], False]),
    (records.CreateTopic("t", 3, None, ["topic"], "token"), ["t", 3, None, ["topic"], "token"]),
    (records.AlterTopic("t", None, {"cleanup": "compact"}), ["t", None, {"cleanup": "compact"}]),
    (records.AlterTopic("t", None, {}, 3), ["t", None, {}, 3]),
    (records.AlterTopic("t", None, {}, None, True), ["t", None, {}, None, True]),
    (records.ListOffsets([LOG]), [[7]]),
    (records.ListOffsets([LOG], 1_000), [[7], 1_000]),
    (records.Fetch(500, [records.FetchItem(LOG, RecordOffset(5), 100)]), [500, [[7, 5, 100, 0]]]),
    (records.Produce([records.Batch(LOG, "t", 0)]), [[[7, "t", 0, 0]]]),
    (records.Produce([records.Batch(LOG, "t", 0, 4)], Acks.LEADER), [[[7, "t", 0, 4]], 1]),
    (feeds.AppendToFeed(LOG, 1, "w", 2, 3, b"mark"), [7, 1, "w", 2, 3, b"mark"]),
    (
        events.AppendEvents(
            (events.Append(LOG, (events.StreamAppend("s", -1, bytes(16), None),)),)
        ),
        [[[7, [["s", -1, bytes(16), None]], None, 0, [], 0]]],
    ),
]


def test_a_batch_of_an_earlier_release_names_no_partition_count() -> None:
    assert read(records.Produce, [[[7, "t", 0]]]) == records.Produce(
        [records.Batch(LOG, "t", 0, 0)]
    )


def requests(kind: type = Request) -> list[type[Request[Any]]]:
    """Return all declared request classes."""
    found = [declared for below in kind.__subclasses__() for declared in (below, *requests(below))]
    return [declared for declared in found if hasattr(declared, "api")]


@pytest.mark.parametrize(("message", "fields"), SENT, ids=lambda value: type(value).__name__)
def test_the_encoding_of_a_message_never_changes(message: Message, fields: list[Any]) -> None:
    sent = encode_fields(message)
    assert sent == encode_fields(fields)
    assert read(type(message), decode_fields(sent)) == message


def test_an_append_of_release_0_3_lacks_only_the_last_fields() -> None:
    message, [[fields]] = SENT[-1]
    assert read(events.AppendEvents, [[fields[:3]]]) == message


def test_every_request_has_its_own_api_and_a_reply_type() -> None:
    apis = [declared.api for declared in requests()]
    assert len(apis) == len(set(apis)) > 40
    assert all(issubclass(declared.reply(), Message) for declared in requests())


def test_fields_that_a_newer_release_adds_are_ignored() -> None:
    newer = [["t", 0, 9, 1_000, 3, "note", False, False, "more"]], False, "more"
    (found,) = read(groups.GroupPositions, newer).positions
    assert (found.topic_partition, found.offset) == (TopicPartition("t", 0), 9)


def test_fields_that_release_0_1_does_not_send_have_defaults() -> None:
    rules = [30_000, 5, "dead", "pinned", False]
    polled = read(subscriptions.PollReply, [[0], [[7, 1, 3, 2]], [[7, 4, 6]], "era", rules])
    assert polled.runs == (subscriptions.DeliveredRun(LOG, 1, 3, 2, deliveries=2),)
    assert polled.dead_letters == (subscriptions.DeadLetter(LOG, 4, 6, deliveries=6),)
    assert read(records.Fetch, [500, [[7, 5, 100]]]).items[0].fingerprint == 0
    assert read(subscriptions.SettleReply, [[]]).crowded == ()
    assert read(groups.Assignment, [1, 2, {"t": [0]}]).logs == {}
    assert read(records.Metadata, ["c", 1, 1, [], []]).release == 1
    poll = read(subscriptions.PollSubscription, ["t", "s", "token", "c", "h", 1, 10, [], "era"])
    assert (poll.asked, poll.at_once) == (10, False)


@pytest.mark.parametrize(
    "fields",
    [
        [],
        ["g", "m", "s", 4, 5],
        [1, "m", "s", 4, 5, []],
        ["g" * 32_768, "m", "s", 4, 5, []],
        ["g", "m", "s", -1, 5, []],
        ["g", "m", "s", True, 5, []],
        ["g", "m", "s", 4, 2**63, []],
        ["g", "m", "s", 4, 5, [["t", 0, 7]]],
        ["g", "m", "s", 4, 5, [7]],
        ["g", "m", "s", 4, 5, [], 77, 2**15],
    ],
)
def test_missing_or_invalid_fields_are_a_violation(fields: list[Any]) -> None:
    with pytest.raises(PeerViolation):
        read(groups.CommitOffsets, fields)


def test_a_word_with_a_line_break_after_it_is_a_violation() -> None:
    assert read(subscriptions.SettleRange, ["ack", 1, 0, 1, 1, 0, ""]).kind == "ack"
    with pytest.raises(PeerViolation):
        read(subscriptions.SettleRange, ["ack\n", 1, 0, 1, 1, 0, ""])


def test_each_of_several_results_is_a_message_or_an_error() -> None:
    code, refusal = error_to_reply(NotLeader("Ask node 2.", leader=2))
    assert read_result(records.FoundOffsets, [0, 1, 5, 4]).high_watermark == 5
    with pytest.raises(NotLeader, match="Ask node 2"):
        read_result(records.FoundOffsets, [code, *refusal])
    for nonsense in (None, [], [0], ["x", "y", {}], [False, 1, 5, 4]):
        with pytest.raises(PeerViolation):
            read_result(records.FoundOffsets, nonsense)
