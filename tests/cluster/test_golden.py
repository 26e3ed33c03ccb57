"""Every later version can read the metadata commands of each version."""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest

from aegis_cluster.cluster.metadata import (
    CODEC,
    AlterTopic,
    AssignReplicas,
    ChangeGrants,
    ChangeGrowth,
    ChangeNotes,
    ChangeRules,
    ChangeTokens,
    Command,
    CreateTopic,
    DeleteTopic,
    Finalize,
    GrantProducerIds,
    IssueKey,
    MoveReplicas,
    NodeState,
    NoteFailedBackup,
    Placement,
    Recover,
    Recovery,
    RegisterNode,
    RemoveNode,
    RemoveUser,
    ReplaceMember,
    RevokeKeys,
    SetFollowing,
    SetLastBackup,
    SetMode,
    SetMoveRate,
    SetNodeState,
    SetQuotas,
    SetRebalancing,
    SetStoreMark,
    SetUser,
)
from aegis_cluster.ids import LogId, Member, NodeId, ProducerId
from aegis_cluster.security.acl.grants import Grant
from aegis_cluster.security.acl.model import Effect, Kind, Mode, Operation, Rule
from aegis_cluster.wire.descriptions import (
    Listener,
    NodeInfo,
    PartitionInfo,
    TopicInfo,
    TopicSettings,
)
from aegis_cluster.wire.growth import Growth
from aegis_cluster.wire.messages.notes import Note
from aegis_cluster.wire.messages.quotas import Entity, Quota
from aegis_cluster.wire.messages.tokens import Token
from aegis_cluster.wire.messages.users import Credential, User

MEMBER = Member(NodeId(2), "ab" * 16)

GOLDEN_V1: dict[str, Command] = {
    "9301ad72656769737465725f6e6f64659702d920616261626162616261626162616261626162616261626162"
    "6162616261626162a66e6f64652d32a93132372e302e302e31cd1c2001a4626f6f74": RegisterNode(
        NodeInfo(MEMBER.node, MEMBER.incarnation, "node-2", "127.0.0.1", 7200, 1, "boot")
    ),
    "9301ac6372656174655f746f70696394a66f726465727396a5746f706963ce240c8400c0a664656c657465a3"
    "6c7a34ce000f4240919207919202d92061626162616261626162616261626162616261626162616261626162"
    "61626162a5746f6b656e": CreateTopic(
        TopicInfo(
            "orders",
            TopicSettings("topic", 604_800_000, None, "delete", "lz4", 1_000_000),
            (PartitionInfo(0, LogId(7), (MEMBER,)),),
            "token",
        )
    ),
    "9301ac64656c6574655f746f706963a66f7264657273": DeleteTopic("orders"),
    "9401b26772616e745f70726f64756365725f69647301cd03e8": GrantProducerIds(ProducerId(1), 1000),
}


@pytest.mark.parametrize("written", GOLDEN_V1)
def test_metadata_commands_of_version_1_can_be_read(written: str) -> None:
    assert CODEC.decode(bytes.fromhex(written)) == GOLDEN_V1[written]


GOLDEN_V2: dict[str, Command] = {
    "9302a87365745f7573657292a3616e6e9195ad534352414d2d5348412d323536c41073737373737373737373"
    "737373737373cd1000c4106b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6bc410767676767676767676767676767676"
    "76": SetUser(
        User("ann", [Credential("SCRAM-SHA-256", b"s" * 16, 4_096, b"k" * 16, b"v" * 16)])
    ),
    "9302ab72656d6f76655f75736572a3616e6e": RemoveUser("ann"),
}


@pytest.mark.parametrize("written", GOLDEN_V2)
def test_metadata_commands_of_version_2_can_be_read(written: str) -> None:
    assert CODEC.decode(bytes.fromhex(written)) == GOLDEN_V2[written]
    assert CODEC.encode(GOLDEN_V2[written]).hex() == written


NODE = NodeInfo(NodeId(2), "new", "node-2", "host", 7200, 1, "boot")
NODE_FIELDS = [2, "new", "node-2", "host", 7200, 1, "boot"]
SETTINGS = TopicSettings("topic", None, None, "delete", "none", 9, 8)
SETTINGS_FIELDS = ["topic", None, None, "delete", "none", 9, 8]
OLD = Member(NodeId(2), "old")
PLACEMENTS, PLACED = (Placement(LogId(7), (OLD,)),), [[7, [[2, "old"]]]]
STORED_FIELDS = [
    (RegisterNode(NODE), [1, "register_node", NODE_FIELDS]),
    (RegisterNode(replace(NODE, listeners=())), [1, "register_node", [*NODE_FIELDS, []]]),
    (
        RegisterNode(replace(NODE, listeners=(Listener("", "a", 9092), Listener("out", "b", 1)))),
        [1, "register_node", [*NODE_FIELDS, [["", "a", 9092], ["out", "b", 1]]]],
    ),
    (ReplaceMember(NODE, OLD), [1, "replace_member", NODE_FIELDS, [2, "old"]]),
    (
        CreateTopic(TopicInfo("t", SETTINGS, (PartitionInfo(0, LogId(7), (OLD,)),), "token")),
        [1, "create_topic", ["t", SETTINGS_FIELDS, PLACED, "token"]],
    ),
    (AlterTopic("t", SETTINGS), [1, "alter_topic", "t", SETTINGS_FIELDS, 0, []]),
    (AlterTopic("t", SETTINGS, 3, PLACEMENTS), [1, "alter_topic", "t", SETTINGS_FIELDS, 3, PLACED]),
    (
        AlterTopic("t", SETTINGS, moved=PLACEMENTS),
        [1, "alter_topic", "t", SETTINGS_FIELDS, 0, [], PLACED],
    ),
    (DeleteTopic("t"), [1, "delete_topic", "t"]),
    (AssignReplicas(LogId(7), (OLD,)), [1, "place_replicas", 7, [[2, "old"]]]),
    (GrantProducerIds(ProducerId(1), 1000), [1, "grant_producer_ids", 1, 1000]),
    (Finalize(2), [2, "finalize", 2]),
    (SetUser(User("ann", [])), [2, "set_user", ["ann", []]]),
    (
        ChangeTokens((Token("3f", "ann", bytes(32), 1, 2, "ci"),), ("4a",)),
        [3, "change_tokens", [["3f", "ann", bytes(32), 1, 2, "ci"]], ["4a"]],
    ),
    (RemoveUser("ann"), [2, "remove_user", "ann"]),
    (
        ChangeRules((Rule("User:ann", Effect.ALLOW, Operation.READ, Kind.TOPIC, "t"),), ()),
        [3, "change_rules", [["User:ann", "allow", "read", "topic", "t", "literal", "*"]], []],
    ),
    (SetQuotas((Quota(Entity("ann"), 5),)), [3, "set_quotas", [[["ann", None], 5, None]]]),
    (
        ChangeGrants((Grant("ann", "producer", "", (("topic", "t"),)),), ()),
        [4, "change_grants", [["ann", "producer", "", [["topic", "t"]], "*"]], []],
    ),
    (RevokeKeys("ann", ("key",)), [4, "revoke_keys", "ann", ["key"]]),
    (IssueKey("ann", "key"), [5, "issue_key", "ann", "key"]),
    (SetLastBackup(5), [4, "set_last_backup", 5]),
    (NoteFailedBackup(), [6, "note_failed_backup"]),
    (DeleteTopic("t", 1_007), [4, "delete_topic", "t", 1_007]),
    (SetMode(Mode.AUDIT), [3, "set_mode", "audit"]),
    (
        RegisterNode(replace(NODE, listeners=(), rack="a")),
        [1, "register_node", [*NODE_FIELDS, [], "a"]],
    ),
    (SetNodeState(NodeId(2), NodeState.LEAVING), [3, "set_node_state", 2, "leaving"]),
    (RemoveNode(NodeId(2)), [3, "remove_node", 2]),
    (MoveReplicas(PLACEMENTS, (LogId(8),)), [3, "move_replicas", PLACED, [8]]),
    (
        Recover((Recovery(8, Member(1, "a"), 2**20, 5, 6, 7),), PLACEMENTS),
        [3, "recover", [[8, [1, "a"], 2**20, 5, 6, 7]], PLACED],
    ),
    (
        ChangeGrowth("t", Growth(1, 0, ((5, 6),)), PLACEMENTS),
        [7, "change_growth", "t", [1, 0, [[5, 6]]], PLACED],
    ),
    (
        ChangeNotes((Note("3f", "ann", b"x", 2),), ("4a",)),
        [8, "change_notes", [["3f", "ann", b"x", 2]], ["4a"]],
    ),
    (SetFollowing(("t",), True), [8, "set_following", ["t"], True]),
    (SetStoreMark("3f"), [8, "set_store_mark", "3f"]),
    (SetRebalancing(True), [3, "set_rebalancing", True]),
    (SetMoveRate(1_000), [3, "set_move_rate", 1_000]),
]


@pytest.mark.parametrize(("command", "fields"), STORED_FIELDS)
def test_a_command_keeps_the_bytes_that_releases_have_written(command, fields) -> None:
    stored = msgpack.packb(fields)
    assert (CODEC.encode(command), CODEC.decode(stored)) == (stored, command)


def test_every_command_has_its_stored_fields_here() -> None:
    assert {type(command) for command, _ in STORED_FIELDS} == set(Command.__subclasses__())


@pytest.mark.parametrize(
    ("written", "release"),
    [
        ("9302a866696e616c697a6502", 2),
        ("9303a866696e616c697a6503", 3),
        ("9304a866696e616c697a6504", 4),
        ("9305a866696e616c697a6505", 5),
        ("9306a866696e616c697a6506", 6),
        ("9307a866696e616c697a6507", 7),
    ],
)
def test_the_command_that_finalizes_has_the_version_of_its_release(written, release) -> None:
    assert CODEC.decode(bytes.fromhex(written)) == Finalize(release)
    assert CODEC.encode(Finalize(release)).hex() == written
