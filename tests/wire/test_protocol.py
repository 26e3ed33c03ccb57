"""Any received bytes are a valid message or a PeerViolation."""

from __future__ import annotations

import re
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_cluster import limits, versions
from aegis_cluster.errors import PeerViolation, UnsupportedVersion
from aegis_cluster.wire import protocol
from aegis_cluster.wire.hello import Hello, agree
from aegis_cluster.wire.protocol import (
    API_VERSIONS,
    PROTOCOL_VERSION,
    Api,
    Reply,
    Request,
    check_version,
    decode_fields,
    decode_reply,
    decode_request,
    encode_fields,
    encode_reply,
    encode_request,
)
from tests.wire.samples import FIXED

HELLO = Hello(PROTOCOL_VERSION, "client", "", 0, "", "boot-1", 0)

scalars = (
    st.none()
    | st.booleans()
    | st.integers(min_value=-(2**63), max_value=2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text(max_size=8)
    | st.binary(max_size=8)
)
values = st.recursive(
    scalars,
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3)
    ),
    max_leaves=8,
)
numbers = st.integers(min_value=0, max_value=2**63 - 1)
part_lists = st.lists(st.binary(max_size=20), max_size=3)


@FIXED
@given(numbers, numbers, numbers, numbers, st.lists(values, max_size=4), part_lists)
def test_requests_and_replies_are_decoded_unchanged(
    api: int, version: int, correlation: int, fourth: int, fields: list[Any], parts: list[bytes]
) -> None:
    request = encode_request(
        api, fields, parts, correlation=correlation, ms_left=fourth, version=version
    )
    assert decode_request(request) == Request(api, version, correlation, fourth, fields, [*parts])
    reply = encode_reply(api, fields, parts, correlation=correlation, code=fourth, version=version)
    assert decode_reply(reply) == Reply(api, version, correlation, fourth, fields, [*parts])


@FIXED
@given(st.lists(st.binary(max_size=60), max_size=3))
def test_arbitrary_bytes_are_a_message_or_a_violation(message: list[bytes]) -> None:
    for decode in (decode_request, decode_reply):
        try:
            decode(message)
        except PeerViolation:
            continue


@FIXED
@given(st.lists(values, max_size=5), st.data())
def test_a_damaged_request_is_decoded_or_is_a_violation(fields: list[Any], data: Any) -> None:
    part = bytearray(encode_request(5, fields, correlation=1, ms_left=2)[0])
    position = data.draw(st.integers(min_value=0, max_value=len(part) - 1))
    part[position : position + 1] = data.draw(st.binary(max_size=3))
    try:
        request = decode_request([bytes(part)])
        Hello.from_fields(request.fields)
    except PeerViolation:
        return


def nested(depth: int) -> bytes:
    """Return the encoding of `depth` nested lists."""
    return b"\x91" * (depth - 1) + b"\x90"


@pytest.mark.parametrize(
    "part",
    [
        b"",
        b"\xc1",
        b"\x90",  # too few fields
        b"\x93\x01\x01\x01",
        msgpack.packb({"api": 1}),
        msgpack.packb("text"),
        msgpack.packb([1, 1, 1, 1]) + b"\x00",  # bytes left over
        msgpack.packb([1, 1, 1, -1]),
        msgpack.packb([True, 1, 1, 1]),
        msgpack.packb([1.0, 1, 1, 1]),
        msgpack.packb([2**63, 1, 1, 1]),
        msgpack.packb([1, 1, 1, 1, {2: 3}]),
        msgpack.packb([1, 1, 1, 1, msgpack.ExtType(4, b"data")]),
        msgpack.packb([1, 1, 1, 1, msgpack.Timestamp(5)]),
        msgpack.packb([1, 1, 1, 1, [0] * (protocol.ARRAY_ITEMS_MAX + 1)]),
        b"\x95\x01\x01\x01\x01\xa1\xff",  # text that is not UTF-8
        b"\xdd\xff\xff\xff\xff",  # claims 2**32 - 1 items
        b"\xdf\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xff",
        b"\xdc\x40\x00" * 600,  # nested lists that each claim thousands of items
        nested(2_000),
        b"\x95\x01\x01\x01\x01\xc7\x00\x04",  # an extension without bytes
        b"\x95\x01\x01\x01\x01\xc7\x00\xff",  # a time without bytes
        *(
            b"\x95\x01\x01\x01\x01" + opener * protocol.FIELDS_DEPTH_MAX + b"\x00"
            for opener in (
                b"\x81\xa0",
                b"\xdc\0\x01",
                b"\xdd\0\0\0\x01",
                b"\xde\0\x01\xa0",
                b"\xdf\0\0\0\x01\xa0",
            )
        ),
        b"\x95\x01\x01\x01\x01" + nested(protocol.FIELDS_DEPTH_MAX),
    ],
    ids=range(29),
)
def test_malformed_messages_are_a_violation(part: bytes) -> None:
    for decode in (decode_request, decode_reply):
        with pytest.raises(PeerViolation):
            decode([part])


def test_nesting_up_to_the_limit_is_read() -> None:
    part = b"\x95\x01\x01\x01\x01" + nested(protocol.FIELDS_DEPTH_MAX - 1)
    assert decode_request([part]).api == 1


def test_messages_are_bounded_in_parts_and_bytes() -> None:
    first = encode_request(1, correlation=1, ms_left=1)
    decode_request(first + [b""] * limits.REQUEST_PARTS_MAX)
    for message in (
        [],
        first + [b""] * (limits.REQUEST_PARTS_MAX + 1),
        [*first, bytes(limits.REQUEST_BYTES_MAX)],
        [msgpack.packb([1, 1, 1, 1, bytes(protocol.REQUEST_CONTROL_BYTES_MAX)])],
    ):
        with pytest.raises(PeerViolation):
            decode_request(message)


def test_a_reply_may_be_larger_than_a_request() -> None:
    data = bytes(protocol.REQUEST_CONTROL_BYTES_MAX)
    assert decode_reply(encode_reply(1, [data], correlation=1)).fields == [data]
    with pytest.raises(PeerViolation):
        decode_reply(encode_reply(1, [bytes(limits.REPLY_FIELDS_BYTES_MAX)], correlation=1))


def test_message_parts_may_be_memoryviews() -> None:
    message = [
        memoryview(part) for part in encode_request(6, ["a"], [b"x"], correlation=1, ms_left=1)
    ]
    request = decode_request(message)
    assert (request.fields, bytes(request.parts[0])) == (["a"], b"x")


def test_fields_alone_are_decoded_unchanged() -> None:
    assert decode_fields(encode_fields([1, ("a", b"b")])) == [1, ["a", b"b"]]


# --- versions ----------------------------------------------------------------------------------


def request_of(api: int, version: int) -> Request:
    return decode_request(encode_request(api, correlation=1, ms_left=1, version=version))


def test_every_listed_version_of_every_api_is_accepted() -> None:
    assert set(API_VERSIONS) == set(Api)
    for api, (lowest, highest) in API_VERSIONS.items():
        assert 1 <= lowest <= highest
        for version in range(lowest, highest + 1):
            assert check_version(request_of(api, version)) is Api(api)


@pytest.mark.parametrize(
    ("api", "version"), [(999, 1), (Api.FETCH, 0), (Api.FETCH, 2), (2**63 - 1, 1)]
)
def test_an_unknown_api_or_version_is_reported_as_unsupported(api: int, version: int) -> None:
    with pytest.raises(UnsupportedVersion) as caught:
        check_version(request_of(api, version))
    assert caught.value.details["api"] == api


def test_api_numbers_never_change() -> None:
    names = (
        "HELLO METADATA CREATE_TOPIC DELETE_TOPIC INIT_PRODUCER PRODUCE FETCH LIST_OFFSETS STATUS "
        "STEP_DOWN REGISTER_NODE PRODUCER_IDS RAFT COPY_LOG ALTER_TOPIC COPY_SNAPSHOT DISK_STATE"
        " FINALIZE"
    )
    groups = (
        "INTERNAL_TOPIC GROUP_BEAT GROUP_LEAVE GROUP_COMMIT GROUP_OFFSETS GROUP_DESCRIBE GROUP_LIST"
        " GROUP_DELETE"
    )
    first = {name: number for number, name in enumerate(names.split())}
    later = {name: 30 + number for number, name in enumerate(groups.split())}
    later |= {"FIX_PARTITIONER": 23, "CHANGE_TOPICS": 24}
    later |= {"FENCE_PARTITIONS": 29, "IMPORT_BATCHES": 191}
    later |= {"COMPACTED": 19, "USER_SET": 25, "USER_REMOVE": 26, "USER_LIST": 27}
    later |= {"RELAY": 28, "DROP_KEYS": 67}
    moves = "NODE_CHANGE REBALANCE MOVES REASSIGN MOVES_LIMIT ELECT HELD"
    later |= {name: 130 + at for at, name in enumerate(moves.split())}
    later |= {"SURVEY": 140, "RECOVER": 141, "TRANSACTION_FATES": 142, "TRANSACTION_OWNER": 143}
    later |= {"TRANSACTION_RELEASE": 144, "GROUP_DESCRIBE_MANY": 145}
    later |= {"NODE_ADD": 20, "ADDRESSES": 21}
    later |= {"CLUSTER_VIEW": 40, "LEASE": 41, "NODE_STATE": 42}
    later |= {"MEMBERS_READ": 50, "MEMBERS_KEEP": 51, "HOSTED_COMMIT": 52}
    later |= {"GROUP_CONFIGS": 53, "GROUP_CONFIGURE": 54}
    later |= {"REPORT_SEND": 55, "REPORT_LIST": 56, "REPORT_FORGET": 57}
    later |= {"RESTORE_BATCHES": 190}
    later |= {"RULES_CHANGE": 200, "RULES_MODE": 201, "RULES_LIST": 202, "RULES_CHECK": 203}
    later |= {"GRANT_CHANGE": 204, "GRANT_LIST": 205, "KEY_LIST": 206, "KEY_REVOKE": 207}
    quotas = "QUOTA_CHANGE QUOTA_LIST QUOTA_BOOK AUDIT_RECORD QUOTA_USAGE"
    later |= {name: 220 + at for at, name in enumerate(quotas.split())}
    later |= {"TOKEN_ADD": 230, "TOKEN_REMOVE": 231, "TOKEN_LIST": 232}
    later |= {"NOTE_SET": 233, "NOTE_READ": 234}
    later |= {"KEY_ISSUE": 208, "STANDING": 250, "FOUND": 251, "DISK_MARK": 252}
    later |= {"LATER_CANCEL": 240, "LATER_LIST": 241, "LATER_COUNT": 242, "LATER_SHIP": 243}
    later |= {"LATER_FULL": 244}
    later |= {"FEED_FENCE": 60, "FEED_APPEND": 61, "FEED_READ": 62}
    later |= {"LOG_SEAL": 63, "LOG_ERASE": 64, "LOG_READERS": 65, "LOG_ERASED": 66}
    later |= {"EVENT_APPEND": 70, "EVENT_READ": 71, "EVENT_READ_MANY": 72, "EVENT_READ_PREFIX": 73}
    later |= {"EVENT_LIST": 74, "EVENT_STAMPS": 75, "EVENT_RESERVE": 76}
    subscriptions = "OPEN POLL REPORT SETTLE - LEAVE DESCRIBE LIST PARKED REPLAY DELETE"
    subscriptions += " DEAD_LETTERS RESET"
    later |= {
        f"SUBSCRIPTION_{name}": 80 + at
        for at, name in enumerate(subscriptions.split())
        if name != "-"  # was used once and must not be reused
    }
    transactions = "INIT JOIN END DESCRIBE LIST ABORT"
    later |= {f"TRANSACTION_{name}": 100 + at for at, name in enumerate(transactions.split())}
    later |= {"WRITE_MARKERS": 106, "VERIFY_TRANSACTION": 107}
    later |= {"DESCRIBE_PRODUCERS": 108, "DELETE_RECORDS": 109}
    later |= {"SUBSCRIPTION_REPLAY_LETTERS": 93}
    later |= {"SUBSCRIPTION_PURGE": 94, "SUBSCRIPTION_DISMISS": 95}
    later |= {"SUBSCRIPTION_DISMISS_LETTERS": 96, "SUBSCRIPTION_HOLDS": 99}
    of_tasks = "USE BIND ENQUEUE DESCRIBE END WATCH PROGRESS PASS FILE FIND VALUES"
    of_tasks += " LIST OUTCOMES CANCEL RESOLVE LOG_START REMOVED"
    later |= {f"TASK_{name}": number for number, name in enumerate(of_tasks.split(), 150)}
    later |= {"TASK_OPEN": 167, "TASK_RECORD": 168, "TASK_SIGNAL": 169}
    later |= {"TASK_HISTORY": 178, "TASK_NOTES": 179, "TASK_RESTORE": 180}
    backups = ("PIN", "HOLD", "CUT", "STATE", "FRAMES", "NOTE")
    later |= {f"BACKUP_{name}": 170 + at for at, name in enumerate(backups)}
    assert {api.name: api.value for api in Api} == first | later


# --- hello -------------------------------------------------------------------------------------


def test_a_hello_is_decoded_unchanged_and_may_have_more_fields() -> None:
    assert Hello.from_fields(HELLO.to_fields()) == HELLO
    assert Hello.from_fields([*HELLO.to_fields(), "new"]) == HELLO


@pytest.mark.parametrize(
    ("position", "value"),
    [
        (0, "1"),
        (0, -1),
        (1, "king"),
        (1, None),
        (2, 5),
        (3, True),
        (4, "x" * 129),
        (5, b""),
        (6, 1.0),
    ],
)
def test_a_hello_with_a_wrong_field_is_a_violation(position: int, value: Any) -> None:
    fields = HELLO.to_fields()
    fields[position] = value
    with pytest.raises(PeerViolation):
        Hello.from_fields(fields)


def test_a_short_hello_is_a_violation() -> None:
    for count in {*range(len(HELLO))} - {7}:  # release 0.1 sends 7 fields
        with pytest.raises(PeerViolation, match="missing"):
            Hello.from_fields(HELLO.to_fields()[:count])


def hello_of(release: int, node: int = 0) -> Hello:
    return HELLO._replace(node=node, newest=release, program=f"0.{release}.0")


NEWEST, PREVIOUS = versions.NEWEST, versions.PREVIOUS
GREETED = {
    "our own": (HELLO, 0, NEWEST),
    "the oldest client": (hello_of(versions.FLOOR), 0, versions.FLOOR),
    "of the next release": (hello_of(NEWEST + 1), 0, NEWEST),
    "a node of the release before": (hello_of(PREVIOUS, node=3), PREVIOUS, PREVIOUS),
    "a node, once finalized": (HELLO._replace(node=3), NEWEST, NEWEST),
}


@pytest.mark.parametrize("who", GREETED)
def test_both_sides_agree_on_the_newest_protocol_that_they_speak(who: str) -> None:
    hello, finalized, agreed = GREETED[who]
    assert agree(hello, finalized) == agreed


REFUSED = {
    "an old client": (
        hello_of(versions.FLOOR - 1),
        0,
        "The client runs aegis-cluster 0.6.0, and this cluster serves clients from release 0.7 on."
        f" Install aegis-cluster 0.{NEWEST} in the client's environment.",
    ),
    "an old node, to a client": (hello_of(1, node=3), 0, "Stop all nodes and start them with"),
    "an old node of a finalized cluster": (
        hello_of(PREVIOUS, node=3),
        NEWEST,
        f"Node 3 runs aegis-cluster 0.{PREVIOUS}.0, and this cluster is finalized at release"
        f" 0.{NEWEST}. Install that on node 3",
    ),
    "a node that is no neighbour": (
        hello_of(1, node=3),
        PREVIOUS,
        f"Node 3 runs aegis-cluster 0.1.0, which cannot run alongside {versions.PROGRAM}. Stop all"
        f" nodes and start them with release 0.{NEWEST}. Or, to upgrade one node at a time, go"
        " through release 0.2:",
    ),
    "one that no longer speaks our protocol": (
        hello_of(99)._replace(protocol_version=98),
        0,
        f"The client runs aegis-cluster 0.99.0, which does not work with {versions.PROGRAM}."
        f" Go through the release that follows 0.{NEWEST}: install that first where",
    ),
}


@pytest.mark.parametrize("who", REFUSED)
def test_an_incompatible_peer_gets_the_release_to_install(who: str) -> None:
    hello, finalized, sentence = REFUSED[who]
    with pytest.raises(UnsupportedVersion, match=re.escape(sentence)):
        agree(hello, finalized)


def test_greetings_begin_with_the_only_version_that_clients_of_the_first_release_accept() -> None:
    assert PROTOCOL_VERSION == 1


def test_a_missing_message_part_is_a_violation() -> None:
    assert protocol.buffer_at([b"x"], 0, "n") == b"x"
    for parts, index in (([], 0), ([b""], -1)):
        with pytest.raises(PeerViolation):
            protocol.buffer_at(parts, index, "n")
