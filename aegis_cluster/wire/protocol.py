"""Requests and replies between processes: one msgpack part, then raw parts.

    request: [api, version, correlation, ms_left, fields…]
    reply:   [api, version, correlation, code, fields…]

The rules it protects: on any input, a decoder returns a value or raises PeerViolation, and its
memory is bounded. Nothing is ever unpickled. New versions only add fields at the end, and readers
ignore fields that they do not know. An unknown api or version is refused and not a violation
(`check_version`), because newer peers are welcome.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum, unique
from typing import Annotated, Any, Final

import msgpack
import msgspec

from aegis_cluster import limits, versions
from aegis_cluster.basics.values import Value
from aegis_cluster.errors import PeerViolation, UnsupportedVersion, invariant

PROTOCOL_VERSION: Final = versions.FIRST
"""The version of the greeting. It stays the first one, so that a program of any release can be told
which release to install."""

REQUEST_CONTROL_BYTES_MAX: Final = 1 * limits.MIB
"""Limits the msgpack part of a request. Replies may be larger because they carry all metadata."""
ARRAY_ITEMS_MAX: Final = 16_384
"""The most items in a list or map. msgpack allocates memory for the number that a header states."""
FIELDS_DEPTH_MAX: Final = 16
TEXT_BYTES_MAX: Final = 64 * limits.KIB
NUMBER_MAX: Final = 2**63 - 1
IDENTITY_CHARS_MAX: Final = 128
_FIXED_FIELDS: Final = 4

invariant(limits.TOPIC_PARTITIONS_MAX <= ARRAY_ITEMS_MAX, "a topic's partitions fit one list")
invariant(REQUEST_CONTROL_BYTES_MAX <= limits.CONTROL_PART_BYTES_MAX, "a request fits a part")

type WireBuffer = bytes | memoryview
"""A raw part: bytes, or a buffer that ZeroMQ received, without a copy."""


@unique
class Api(IntEnum):
    """The requests that a broker serves, as declared in `messages`.

    Numbers keep their meaning for ever.
    """

    HELLO = 0
    METADATA = 1
    CREATE_TOPIC = 2
    DELETE_TOPIC = 3
    INIT_PRODUCER = 4
    PRODUCE = 5
    FETCH = 6
    LIST_OFFSETS = 7
    STATUS = 8
    STEP_DOWN = 9
    REGISTER_NODE = 10
    PRODUCER_IDS = 11
    RAFT = 12
    COPY_LOG = 13
    ALTER_TOPIC = 14
    COPY_SNAPSHOT = 15
    DISK_STATE = 16
    FINALIZE = 17
    COMPACTED = 19
    NODE_ADD = 20
    ADDRESSES = 21
    FIX_PARTITIONER = 23
    CHANGE_TOPICS = 24
    USER_SET = 25
    USER_REMOVE = 26
    USER_LIST = 27
    RELAY = 28
    FENCE_PARTITIONS = 29
    INTERNAL_TOPIC = 30
    GROUP_BEAT = 31
    GROUP_LEAVE = 32
    GROUP_COMMIT = 33
    GROUP_OFFSETS = 34
    GROUP_DESCRIBE = 35
    GROUP_LIST = 36
    GROUP_DELETE = 37
    MEMBERS_READ = 50
    MEMBERS_KEEP = 51
    HOSTED_COMMIT = 52  # offsets of a group that a Kafka gateway coordinates
    GROUP_CONFIGS = 53
    GROUP_CONFIGURE = 54
    REPORT_SEND = 55
    REPORT_LIST = 56
    REPORT_FORGET = 57
    GROUP_DESCRIBE_MANY = 145

    TRANSACTION_INIT = 100
    TRANSACTION_JOIN = 101
    TRANSACTION_END = 102
    TRANSACTION_DESCRIBE = 103
    TRANSACTION_LIST = 104
    TRANSACTION_ABORT = 105
    WRITE_MARKERS = 106
    VERIFY_TRANSACTION = 107
    DESCRIBE_PRODUCERS = 108
    DELETE_RECORDS = 109
    TRANSACTION_RELEASE = 144
    RESTORE_BATCHES = 190
    IMPORT_BATCHES = 191

    TOKEN_ADD = 230
    TOKEN_REMOVE = 231
    TOKEN_LIST = 232
    NOTE_SET = 233  # NOTE: a value that gateways share
    NOTE_READ = 234

    NODE_CHANGE = 130
    REBALANCE = 131
    MOVES = 132
    REASSIGN = 133
    MOVES_LIMIT = 134
    ELECT = 135
    HELD = 136  # the logs that a broker leads

    BACKUP_PIN = 170
    BACKUP_HOLD = 171
    BACKUP_CUT = 172
    BACKUP_STATE = 173
    BACKUP_FRAMES = 174
    BACKUP_NOTE = 175
    SURVEY = 140  # the inventory of replicas
    RECOVER = 141
    TRANSACTION_FATES = 142  # outcomes of transactions
    TRANSACTION_OWNER = 143

    RULES_CHANGE = 200  # RULES: ACLs
    RULES_MODE = 201
    RULES_LIST = 202
    RULES_CHECK = 203
    GRANT_CHANGE = 204
    GRANT_LIST = 205
    KEY_LIST = 206
    KEY_REVOKE = 207
    KEY_ISSUE = 208

    QUOTA_CHANGE = 220
    QUOTA_LIST = 221
    QUOTA_BOOK = 222  # reserve bytes of a quota
    AUDIT_RECORD = 223
    QUOTA_USAGE = 224

    LATER_CANCEL = 240  # LATER: delayed messages
    LATER_LIST = 241
    LATER_COUNT = 242
    LATER_SHIP = 243
    LATER_FULL = 244

    STANDING = 250  # a node's bootstrap status
    FOUND = 251  # bootstrap a cluster
    DISK_MARK = 252  # a counter that detects the rollback of a disk

    CLUSTER_VIEW = 40
    LEASE = 41
    NODE_STATE = 42

    FEED_FENCE = 60  # FEED: a CDC topic
    FEED_APPEND = 61
    FEED_READ = 62
    LOG_SEAL = 63  # LOG: the erasure of old records
    LOG_ERASE = 64
    LOG_READERS = 65
    LOG_ERASED = 66
    DROP_KEYS = 67

    EVENT_APPEND = 70
    EVENT_READ = 71
    EVENT_READ_MANY = 72
    EVENT_READ_PREFIX = 73
    EVENT_LIST = 74
    EVENT_STAMPS = 75
    EVENT_RESERVE = 76

    SUBSCRIPTION_OPEN = 80
    SUBSCRIPTION_POLL = 81
    SUBSCRIPTION_REPORT = 82
    SUBSCRIPTION_SETTLE = 83
    SUBSCRIPTION_LEAVE = 85
    SUBSCRIPTION_DESCRIBE = 86
    SUBSCRIPTION_LIST = 87
    SUBSCRIPTION_PARKED = 88
    SUBSCRIPTION_REPLAY = 89
    SUBSCRIPTION_DELETE = 90
    SUBSCRIPTION_DEAD_LETTERS = 91
    SUBSCRIPTION_RESET = 92
    SUBSCRIPTION_REPLAY_LETTERS = 93
    SUBSCRIPTION_PURGE = 94
    SUBSCRIPTION_DISMISS = 95
    SUBSCRIPTION_DISMISS_LETTERS = 96
    SUBSCRIPTION_HOLDS = 99  # the records that queues keep from retention
    # 84 is not used; an unreleased version had it.

    TASK_USE = 150
    TASK_BIND = 151
    TASK_ENQUEUE = 152
    TASK_DESCRIBE = 153
    TASK_END = 154
    TASK_WATCH = 155
    TASK_PROGRESS = 156
    TASK_PASS = 157  # move a part of a task table
    TASK_FILE = 158  # flush task records
    TASK_FIND = 159
    TASK_VALUES = 160
    TASK_LIST = 161
    TASK_OUTCOMES = 162
    TASK_CANCEL = 163
    TASK_RESOLVE = 164
    TASK_LOG_START = 165
    TASK_REMOVED = 166
    TASK_OPEN = 167  # read the histories of workflows, for their worker
    TASK_RECORD = 168
    TASK_SIGNAL = 169
    TASK_HISTORY = 178
    TASK_NOTES = 179
    TASK_RESTORE = 180


class Acks(IntEnum):
    """When a batch is acknowledged. Numbers keep their meaning for ever."""

    NONE = 0
    """Once the leader has it in memory. The client does not wait for the reply."""
    LEADER = 1
    """Once it is synced to the leader's disk. Another leader may not have it."""
    QUORUM = 2
    """Once it is synced on a majority of replicas, so that it is committed."""


class Isolation(IntEnum):
    """Which records of transactions a reader gets. The numbers are Kafka's and never change."""

    UNCOMMITTED = 0
    """All records below the high watermark, including aborted ones."""
    COMMITTED = 1
    """Only committed records, up to the start of the first open transaction."""


API_VERSION: Final = versions.REQUESTS.newest
"""The version that encoders write by default."""
API_VERSIONS: Final[dict[int, tuple[int, int]]] = {
    api.value: (versions.REQUESTS.oldest, API_VERSION) for api in Api
}
"""The lowest and highest version of each api that this process speaks."""
_APIS: Final = {api.value: api for api in Api}


class Request(Value):
    """A request. `api` may be a number that `Api` does not have."""

    api: int
    version: int
    correlation: int
    ms_left: int
    """Milliseconds until the sender gives up. Requests that have expired are not carried out."""
    fields: list[Any]
    parts: list[WireBuffer]


class Reply(Value):
    """A reply. `code` is 0 for success; the other codes are in `codes`."""

    api: int
    version: int
    correlation: int
    code: int
    fields: list[Any]
    parts: list[WireBuffer]


def encode_request(
    api: int,
    fields: Iterable[Any] = (),
    parts: Sequence[WireBuffer] = (),
    *,
    correlation: int,
    ms_left: int,
    version: int = API_VERSION,
) -> list[WireBuffer]:
    """Encode a request as the parts of one ZeroMQ message."""
    return [_encode([int(api), version, correlation, ms_left, *fields]), *parts]


def encode_reply(
    api: int,
    fields: Iterable[Any] = (),
    parts: Sequence[WireBuffer] = (),
    *,
    correlation: int,
    code: int = 0,
    version: int = API_VERSION,
) -> list[WireBuffer]:
    """Encode a reply as the parts of one ZeroMQ message."""
    return [_encode([int(api), version, correlation, int(code), *fields]), *parts]


def encode_probe() -> list[WireBuffer]:
    """Encode a reply that clients and peers ignore, to test whether a connection exists."""
    return encode_reply(Api.STATUS, correlation=2**62)


def decode_request(message: Sequence[WireBuffer]) -> Request:
    """Decode a request. Raises `PeerViolation`."""
    fields = _decode_message(message, REQUEST_CONTROL_BYTES_MAX)
    return Request(fields[0], fields[1], fields[2], fields[3], fields[4:], list(message[1:]))


def decode_reply(message: Sequence[WireBuffer]) -> Reply:
    """Decode a reply. Raises `PeerViolation`."""
    fields = _decode_message(message, limits.REPLY_FIELDS_BYTES_MAX)
    return Reply(fields[0], fields[1], fields[2], fields[3], fields[4:], list(message[1:]))


def check_version(request: Request) -> Api:
    """Return the api of a request. Raises `UnsupportedVersion`."""
    spoken = API_VERSIONS.get(request.api)
    if spoken is None:
        raise UnsupportedVersion(
            f"This node runs aegis-cluster {versions.PROGRAM}, which has no api {request.api}."
            " Install the sender's release on it.",
            api=request.api,
        )
    lowest, highest = spoken
    if not lowest <= request.version <= highest:
        raise UnsupportedVersion(
            f"aegis-cluster {versions.PROGRAM}, which was asked, speaks api"
            f" {Api(request.api).name} in versions {lowest} to {highest}, and not in"
            f" {request.version}. Install the same release on both sides.",
            api=request.api,
            have=request.version,
            lowest=lowest,
            highest=highest,
        )
    return _APIS[request.api]


def _decode_message(message: Sequence[WireBuffer], control_bytes_max: int) -> list[Any]:
    if not 1 <= len(message) <= limits.REQUEST_PARTS_MAX + 1:
        raise PeerViolation(
            f"A message has {len(message)} parts; {limits.REQUEST_PARTS_MAX + 1} are possible.",
            have=len(message),
        )
    size = sum(map(len, message))
    if size > limits.REQUEST_BYTES_MAX:
        raise PeerViolation(
            f"A message has {size} bytes; at most {limits.REQUEST_BYTES_MAX} are possible.",
            have=size,
            at_most=limits.REQUEST_BYTES_MAX,
        )
    fields = decode_fields(message[0], control_bytes_max)
    if len(fields) < _FIXED_FIELDS:
        raise PeerViolation(
            f"The message has only {len(fields)} fields; at least {_FIXED_FIELDS} are needed.",
            have=len(fields),
        )
    api, version, correlation, fourth = fields[:_FIXED_FIELDS]
    are_numbers = type(api) is type(version) is type(correlation) is type(fourth) is int
    if not (are_numbers and 0 <= api | version | correlation | fourth <= NUMBER_MAX):
        raise PeerViolation("The first four fields of the message are not all numbers from 0 on.")
    return fields


# --- msgpack, with limits ----------------------------------------------------------------------

_OPEN_NOTHING: Final = bytes([*range(0x80), *range(0xA0, 0xDC), *range(0xE0, 0x100)])
"""The bytes with which no list or map begins."""
_DECODE_FAILURES: Final = (
    ValueError,  # msgpack raises it for garbage, trailing bytes and text that is not UTF-8
    msgpack.exceptions.UnpackException,
    TypeError,
    OverflowError,
    RecursionError,
    MemoryError,
)


def encode_fields(fields: Iterable[Any]) -> bytes:
    """Encode a list of fields as one msgpack part."""
    return _encode(list(fields))


def _subclass(value: Any) -> msgspec.Raw:
    """Encode an instance of a subclass of str or int, which msgspec refuses."""
    return msgspec.Raw(msgpack.packb(value))


_encode: Final = msgspec.msgpack.Encoder(enc_hook=_subclass).encode


def decode_fields(part: WireBuffer, bytes_max: int = limits.CONTROL_PART_BYTES_MAX) -> list[Any]:
    """Decode the list in one msgpack part, within limits. Raises `PeerViolation`."""
    if len(part) > bytes_max:
        raise PeerViolation(
            f"A msgpack part has {len(part)} bytes; at most {bytes_max} are possible.",
            have=len(part),
            at_most=bytes_max,
        )
    try:
        fields = msgpack.unpackb(
            part,
            max_array_len=ARRAY_ITEMS_MAX,
            max_map_len=ARRAY_ITEMS_MAX,
            max_ext_len=0,
            ext_hook=_refuse_extension,
        )
    except _DECODE_FAILURES as cause:
        raise PeerViolation(
            f"A part is not msgpack within the limits: {cause}.", cause=str(cause)
        ) from cause
    if type(fields) is not list:
        raise PeerViolation(
            f"The msgpack part is {type(fields).__name__}, not a list.",
            have=type(fields).__name__,
        )
    # Counting is cheap, and only a part with many lists and maps can be nested too deep.
    if len(bytes(part).translate(None, _OPEN_NOTHING)) > FIELDS_DEPTH_MAX:
        _check_nesting(fields, 1)
    return fields


def _refuse_extension(_code: int, _data: bytes) -> None:
    raise PeerViolation("A field is of a type that we never send, ExtType.")


def _check_nesting(items: list[Any], depth: int) -> None:
    """Check the depth of the items of a list or map at this depth."""
    if depth > FIELDS_DEPTH_MAX:
        raise PeerViolation(
            f"Fields are nested deeper than {FIELDS_DEPTH_MAX} levels.", at_most=FIELDS_DEPTH_MAX
        )
    for item in items:
        kind = type(item)
        if kind is int or kind is str:
            continue
        if kind is list:
            _check_nesting(item, depth + 1)
        elif kind is dict:
            _check_nesting(list(item.values()), depth + 1)


# --- fields, by their types ----------------------------------------------------------------------


type Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
type Identifier = Annotated[str, msgspec.Meta(max_length=IDENTITY_CHARS_MAX)]


def convert[T](kind: type[T], fields: Sequence[Any] | Mapping[str, Any]) -> T:
    """Return the fields as a value of this type. Raises `PeerViolation`."""
    try:
        return msgspec.convert(fields, kind, builtin_types=_BYTES)
    except msgspec.ValidationError as error:
        names = getattr(kind, "__struct_fields__", None) or getattr(kind, "_fields", ())
        what = _FIELD_INDEX.sub(lambda match: names[int(match[1])], str(error))
        raise PeerViolation(f"A peer sent a wrong {kind.__name__}: {what}.") from error


_BYTES: Final = (bytes,)
_FIELD_INDEX: Final = re.compile(r"(?<=`)\$\[(\d+)\]")
"""Matches the position of a list item in msgspec's errors, which we replace by the field's name."""


def buffer_at(parts: Sequence[WireBuffer], index: int, name: str) -> WireBuffer:
    """The raw part at `index`. Raises `PeerViolation` if it is missing."""
    if 0 <= index < len(parts):
        return parts[index]
    raise PeerViolation(f"The raw part {name!r} is missing.", have=len(parts), want=index + 1)
