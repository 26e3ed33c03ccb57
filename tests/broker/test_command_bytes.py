"""Other releases read the commands in logs, so their bytes stay as release 0.1 writes them."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.groups import commands as groups
from aegis_cluster.broker.subscriptions import commands as subscriptions
from aegis_cluster.broker.subscriptions.commands import (
    PINNED,
    Configure,
    Create,
    DelayedRetry,
    DeliveredRange,
    Drop,
    Key,
    OffsetRun,
    Park,
    RecordDelivery,
    Replay,
    Reset,
    Rules,
    Settle,
    SettleOnCommit,
)
from aegis_cluster.broker.transactions import commands as transactions
from aegis_cluster.broker.transactions.commands import (
    Begin,
    Decide,
    Finish,
    Forget,
    Join,
    Participant,
)
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import LogId, ProducerId, RecordOffset, TopicPartition
from aegis_cluster.wire.messages.subscriptions import DeadLetterEntry

ONE = (ProducerId(70_000), 3)
KEY = Key("orders", "billing")
RULES = Rules(1_000, 3, "dead", PINNED, True)
LOG = LogId(300)
ORDERS = Participant("orders", 200, LogId(2**33))
SETTLED = (
    (OffsetRun(LOG, 1, 2),),
    (DelayedRetry(LOG, 2, 9, 1),),
    (Park(LOG, 5, "why"),),
    (OffsetRun(LOG, 7, 8),),
)
KEY_HEX = "92a66f7264657273a762696c6c696e67"
RULES_HEX = "95cd03e803a464656164a670696e6e6564c3"
TRANSACTIONS = {
    "9801a5626567696ed928" + "78" * 40 + "ce0001117003cdea60a468657265a5746f6b656e": Begin(
        "x" * 40, *ONE, 60_000, "here", "token"
    ),
    "9601a46a6f696ea178ce00011170039193a66f7264657273ccc8cf0000000200000000": Join(
        "x", *ONE, (ORDERS,)
    ),
    "9901a6646563696465a178ce0001117003c2a677687920c3a9ce0001117004": Decide(
        "x", *ONE, False, "why é", ProducerId(70_000), 4
    ),
    "9501a666696e697368a178ce0001117003": Finish("x", *ONE),
    "9301a6666f72676574a178": Forget("x"),
}
SUBSCRIPTIONS = {
    f"9601a6637265617465{KEY_HEX}a174{RULES_HEX}9192cd012c03": Create(KEY, "t", RULES, ((LOG, 3),)),
    f"9401a9636f6e666967757265{KEY_HEX}{RULES_HEX}": Configure(KEY, RULES),
    f"9501a57265736574{KEY_HEX}a1759192cd012ccf0000010000000000": Reset(KEY, "u", ((LOG, 2**40),)),
    f"9301a464726f70{KEY_HEX}": Drop(KEY),
    f"9401a868616e645f6f7574{KEY_HEX}9294cd012c010392c00494cd012c0506c0": RecordDelivery(
        KEY, (DeliveredRange(LOG, 1, 3, (None, 4)), DeliveredRange(LOG, 5, 6))
    ),
    f"9901a6736574746c65{KEY_HEX}a173019193cd012c01029194cd012c0209019193cd012c05a37768799193cd012c"
    "0708": Settle(KEY, "s", 1, *SETTLED),
    f"9601a462757279{KEY_HEX}05039193cd012c0102": SettleOnCommit(
        KEY, ProducerId(5), 3, (DeadLetterEntry(LOG, 1, 2),)
    ),
    f"9501a67265706c6179{KEY_HEX}099192cd012c05": Replay(KEY, 9, ((LOG, 5),)),
}
HELD = frozenset({TopicPartition("orders", 1), TopicPartition("orders", 0), TopicPartition("a", 5)})
MEMBER = groups.GroupMember(
    "m1",
    "sess",
    True,
    3,
    4,
    ("orders", "re*"),
    10_000,
    "here é",
    HELD,
    frozenset({TopicPartition("z", 300)}),
)
POSITIONS = (
    groups.OffsetToCommit("orders", 1, LOG, RecordOffset(2**40)),
    groups.OffsetToCommit("b", 0, LogId(7), RecordOffset(0)),
)
POSITIONS_HEX = "9294a66f726465727301cd012ccf000001000000000094a162000700"
GROUPS = {
    "9401aa7075745f6d656d626572a1679aa26d31a473657373c3030492a66f7264657273a372652acd2710a7686572652"
    "0c3a982a1619105a66f726465727392000181a17a91cd012c": groups.PutMember("g", MEMBER),
    "9401ab64726f705f6d656d626572a167a26d31": groups.DropMember("g", "m1"),
    "9801aa7365745f746172676574a1670782a16182a16191"
    "05a66f726465727392000"
    "1a1628081a66f72646572730381a66f72646572730281a66f7264657273cd012c": groups.SetTarget(
        "g", 7, {"a": HELD, "b": frozenset()}, {"orders": 3}, {"orders": 2}, {"orders": LOG}
    ),
    f"9601ae636f6d6d69745f6f666673657473a167a17309{POSITIONS_HEX}": groups.CommitOffsets(
        "g", "s", 9, POSITIONS
    ),
    "9801ac70656e645f6f666673657473a167a17309ce0001117003"
    f"{POSITIONS_HEX}": groups.AddPendingOffsets("g", "s", 9, *ONE, POSITIONS),
    "9301aa64726f705f67726f7570a167": groups.DropGroup("g"),
}
CASES = [
    pytest.param(codec, written, command, id=type(command).__name__)
    for codec, table in (
        (groups.CODEC, GROUPS),
        (transactions.CODEC, TRANSACTIONS),
        (subscriptions.CODEC, SUBSCRIPTIONS),
    )
    for written, command in table.items()
]


@pytest.mark.parametrize(("codec", "written", "command"), CASES)
def test_commands_have_the_bytes_of_the_first_release(codec, written, command) -> None:
    assert codec.encode(command).hex() == written
    assert codec.decode(bytes.fromhex(written)) == command


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (b"", "does not belong to"),
        (b"\x91\x01", "does not belong to"),
        (b"\xa5hello", "does not belong to"),
        (bytes.fromhex("9301a56265676973a178"), "does not belong to"),
        (bytes.fromhex("9302a6666f72676574a178"), "has version 2; this release reads up to 1"),
        (bytes.fromhex("9301a6666f7267657407"), "does not belong to"),
    ],
    ids=["nothing", "no tag", "no array", "unknown tag", "newer", "wrong type"],
)
def test_bytes_that_are_not_a_command_are_refused_with_a_reason(value: bytes, why: str) -> None:
    with pytest.raises(CorruptRecord, match=why):
        transactions.CODEC.decode(value)


def test_additional_command_fields_of_a_newer_release_are_ignored() -> None:
    written = bytes.fromhex("9401a6666f72676574a17807")
    assert transactions.CODEC.decode(written) == Forget("x")
