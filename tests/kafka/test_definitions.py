"""Defaults and error codes are those of Kafka's own definitions, which kafka-python comes with.

A default is sent whenever a handler does not set its field, and read when a version lacks it.
"""

from __future__ import annotations

import json
import re
from importlib.resources import files
from typing import get_args

import msgspec
from kafka import errors

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import groups, share
from aegis_cluster.kafka.messages.base import MessagePart
from chaos.decoders.kafka_messages import REQUESTS

DEFINITIONS = files("kafka.protocol.schemas.resources")


def parts_in(hint):
    if isinstance(hint, type) and issubclass(hint, MessagePart):
        return [hint]
    return [part for inner in get_args(hint) for part in parts_in(inner)]


def defaults(kind, fields, common):
    """The name, our default and Kafka's, for each number and flag at any depth."""
    theirs = {
        field["name"].lower().removeprefix("v3andbelow").removesuffix("v3andbelow"): field
        for field in fields
    }
    for ours in msgspec.structs.fields(kind):
        field = theirs.get(ours.name.replace("_", ""), {})
        if isinstance(ours.default, int | float):
            default = (
                str(field.get("default", 0)).lower().replace("false", "0").replace("true", "1")
            )
            yield f"{kind.__name__}.{ours.name}", ours.default, int(default, 0)
        for part in parts_in(ours.type) if field else ():
            inner = field.get("fields") or common[field["type"].removeprefix("[]")]
            yield from defaults(part, inner, common)


def test_defaults():
    compared = []
    for kind in (kind for request in REQUESTS for kind in (request, request.response())):
        if (file := DEFINITIONS / f"{kind.__name__}.json").is_file():
            message = json.loads(re.sub(r"(?m)^\s*//.*", "", file.read_text()))
            common = {each["name"]: each["fields"] for each in message.get("commonStructs", ())}
            compared += defaults(kind, message["fields"], common)
    assert len(compared) > 300
    assert {name: ours for name, ours, kafkas in compared if ours != kafkas} == {}


def test_defaults_of_the_newer_groups_which_kafka_python_lacks():
    newer = [kind for name, kind in vars(groups).items() if "ConsumerGroup" in name]
    assert {
        f"{kind.__name__}.{field.name}": field.default
        for kind in (*newer, *vars(share).values())
        if isinstance(kind, type) and issubclass(kind, MessagePart)
        for field in msgspec.structs.fields(kind)
        if isinstance(field.default, int) and field.default
    } == {
        "ConsumerGroupHeartbeatRequest.rebalance_timeout_ms": -1,
        "ConsumerGroupMember.member_type": -1,
        "DescribedConsumerGroup.authorized_operations": -(2**31),
        "DescribedShareGroup.authorized_operations": -(2**31),
        "ShareFetchRequest.max_bytes": 2**31 - 1,
        "ShareLeader.leader_id": -1,
        "ShareLeader.leader_epoch": -1,
        "ShareOffset.start_offset": -1,
        "ShareOffset.lag": -1,
    }


def test_error_codes():
    others = {code.name: code for code in ErrorCode if errors.for_code(code).message != code.name}
    assert others == {  # kafka-python has older names for these, or none
        "UNKNOWN_SERVER_ERROR": -1,
        "NONE": 0,
        "NOT_LEADER_OR_FOLLOWER": 6,
        "MESSAGE_TOO_LARGE": 10,
        "INVALID_TOPIC_EXCEPTION": 17,
        "INVALID_REPLICA_ASSIGNMENT": 39,
        "INVALID_REGULAR_EXPRESSION": 128,
        "SHARE_SESSION_LIMIT_REACHED": 133,
    }
