"""The decoders of our own protocols, logs and files."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, get_args

import msgpack
import msgspec

from aegis_cluster.broker.delayed import commands as later
from aegis_cluster.broker.groups import commands as groups
from aegis_cluster.broker.replica.settled import decode_clean_point
from aegis_cluster.broker.replica.snapshots import (
    SnapshotTransferHeader,
    decode_transfer_header,
    encode_transfer_header,
)
from aegis_cluster.broker.subscriptions import commands as subscriptions
from aegis_cluster.broker.transactions import commands as transactions
from aegis_cluster.cluster import metadata
from aegis_cluster.errors import ConfigError, Corruption, PeerViolation, Refused
from aegis_cluster.event import Event
from aegis_cluster.event.codec import from_record, to_rows
from aegis_cluster.ids import LogId, LogIndex, Member, NodeId, RecordOffset, Term
from aegis_cluster.node.directory.identity import IDENTITY_NAME, read_identity
from aegis_cluster.node.view import frames as view_frames
from aegis_cluster.node.view.no_pickle import MsgpackForPickle
from aegis_cluster.raft.codec import message_from_fields, message_to_fields
from aegis_cluster.raft.messages import AppendRequest, Heartbeat
from aegis_cluster.raft.voters import Membership
from aegis_cluster.storage.files.checked_file import encode_checked
from aegis_cluster.storage.files.manifest import MANIFEST_KIND, read_manifest
from aegis_cluster.storage.files.marker import MARKER_KIND, MARKER_NAME, read_marker
from aegis_cluster.storage.files.snapshot import (
    SLICE_KIND,
    SNAPSHOT_KIND,
    SNAPSHOT_NAME,
    decode_slice,
    encode_slice,
    read_snapshot,
)
from aegis_cluster.storage.journal.checkpoint import (
    CheckpointState,
    decode_checkpoint,
    encode_checkpoint,
)
from aegis_cluster.storage.journal.journal import decode_round_header, scan_journal
from aegis_cluster.storage.layout import LAYOUT_KIND, read_layout
from aegis_cluster.storage.log.segment import (
    decode_segment_header,
    encode_segment_header,
)
from aegis_cluster.storage.log.sparse_index import load_index
from aegis_cluster.storage.types import LogPoint, SegmentHeader
from aegis_cluster.testing.simulator.disk import SimulatedDisk
from aegis_cluster.wire import event_frames, markers, values
from aegis_cluster.wire.batch import check_client_batch, decode_batch, encode_batch
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.compression import CODEC_OF_NAME, compress
from aegis_cluster.wire.crc import crc32c
from aegis_cluster.wire.descriptions import (
    node_from_fields,
    settings_from_fields,
    topic_from_fields,
)
from aegis_cluster.wire.frame import check_frame, decode_header, encode_data_frame, iter_frames
from aegis_cluster.wire.gap import Gap, encode_gap, without_gaps
from aegis_cluster.wire.hello import Hello
from aegis_cluster.wire.messages import base, hosted
from aegis_cluster.wire.messages.delayed import SCHEDULE, Schedule
from aegis_cluster.wire.payload import decode_key, decode_payload
from aegis_cluster.wire.protocol import (
    PROTOCOL_VERSION,
    Api,
    decode_fields,
    decode_reply,
    decode_request,
    encode_fields,
    encode_reply,
    encode_request,
)
from chaos.decoders.inputs import Decoder, near, packed, spoil, value

if TYPE_CHECKING:
    import random
    from collections.abc import Callable


def checked(kind: str, shape: Any, version: int = 1) -> Callable[[random.Random], bytes]:
    """Make files with a checksum and random changes of `shape`."""
    versions = (version, version, version, 0, version + 1)
    return lambda rng: encode_checked(
        kind=kind, version=rng.choice(versions), body=near(rng, shape)
    )


def forged_batch(rng: random.Random) -> bytes:
    """A batch with a correct CRC and changed content; some decompress to much more data."""
    compression = rng.choice(("none", "gzip", "snappy", "lz4", "zstd"))
    size = rng.choice((1, 100, 10_000, 1 << 20))
    rows: list[Any] = [(1, b"key", bytes(size), [("h", b"v")])] * rng.choice((1, 3))
    good = encode_batch(rows, compression=compression)
    return _sealed(good[:21] + spoil(rng, good[21:]))


def _sealed(batch: bytes) -> bytes:
    """A batch with the size and CRC of its content."""
    good = bytearray(batch)
    if len(good) >= 61:
        good[17:21] = crc32c(bytes(good[21:])).to_bytes(4, "big")
        good[8:12] = (len(good) - 12).to_bytes(4, "big")
    return bytes(good)


def _packed_change(rng: random.Random) -> bytes:
    return compress(
        CODEC_OF_NAME[hosted.MEMBERS_COMPRESSION], msgpack.packb([value(rng), [], ["gone"]])
    )


def _commands(union: Any) -> Callable[[random.Random], bytes]:
    """Make commands of these kinds with random fields."""

    def forge(rng: random.Random) -> bytes:
        kind = rng.choice(get_args(union) or (union,))
        fields = [value(rng, 2) for _ in kind.__struct_fields__]
        return bytes(msgpack.packb([1, kind.__struct_config__.tag, *fields]))

    return forge


# ---- decoders that need more than bytes


def _on_disk(name: str, read: Callable[[SimulatedDisk, str], Any]) -> Callable[[bytes], Any]:
    """Write the bytes to a file on a simulated disk, and read it from there."""

    def decode(data: bytes) -> Any:
        disk = SimulatedDisk()
        disk.make_dir("/d")
        file = disk.open(f"/d/{name}", create=True)
        file.pwrite(data, 0)
        return read(disk, "/d")

    return decode


def _fields(read: Callable[[list[Any]], Any]) -> Callable[[bytes], Any]:
    return lambda data: read(decode_fields(data))


def _all_frames(data: bytes) -> None:
    for position, _ in iter_frames(data):
        check_frame(LogId(1), data, position, previous_chain=None)


def _message(data: bytes) -> None:
    """Read fields as each kind of request and reply."""
    fields = decode_fields(data)
    for kind in MESSAGES:
        with contextlib.suppress(PeerViolation):
            base.read(kind, fields)


def _kinds(parent: Any) -> list[Any]:
    return [each for child in parent.__subclasses__() for each in (child, *_kinds(child))]


MEMBER: Final = Member(NodeId(1), "one")
MEMBERS: Final = [[1, "one"]]
EMPTY_SNAPSHOT: Final = [1, [1, 1, bytes(8), 0], False, b"", 0]
BATCHES: Final = [
    encode_batch([(1, b"k", b"value" * 20, [("h", b"v")])] * 3, compression=name)
    for name in ("none", "gzip", "snappy", "lz4", "zstd")
]
FRAME: Final = encode_data_frame(
    log_id=LogId(1),
    index=LogIndex(1),
    term=Term(1),
    time_ms=1,
    previous_chain=bytes(8),
    batch=BATCHES[0],
    base_offset=RecordOffset(0),
).data
NODE: Final = [1, "one", "node-1", "127.0.0.1", 7100, 1, "boot"]
SETTINGS: Final = ["topic", None, None, "delete", "none", 1_000]
PLACED: Final = [[1, MEMBERS]]
PACKAGE: Final = SnapshotTransferHeader(
    LogIndex(5),
    Term(2),
    bytes(8),
    RecordOffset(9),
    LogIndex(5),
    1,
    RecordOffset(9),
    Membership((MEMBER,)),
)
MESSAGES: Final = [kind for kind in _kinds(base.Message) if kind.__struct_fields__]
MARKER: Final = markers.encode_marker(markers.Marker(7, 1, True, 2), 1)


@dataclass
class Sample:
    """A model in a processor's state."""

    number: int


STATE: Final = [datetime(2024, 1, 2, tzinfo=UTC), Decimal("1.5"), {(1, 2): {3}}, 2**70]
VIEW: Final = [view_frames.VERSION, "c", "node-1", 1, 1, {"type": "request_vote", "term": 1}]
WIRE: Final = (PeerViolation,)
FILE: Final = (Corruption,)

DECODERS: Final[dict[str, Decoder]] = {
    "request": Decoder(
        lambda data: decode_request([data, data]),
        WIRE,
        [bytes(encode_request(api, [0, [[1, 0, 9]]], correlation=1, ms_left=1)[0]) for api in Api],
        packed([5, 1, 1, 1, [[1, "t", 0]]]),
    ),
    "reply": Decoder(
        lambda data: decode_reply([data]),
        WIRE,
        [bytes(encode_reply(5, [[[0, 1, 2]]], correlation=1)[0])],
        packed([5, 1, 1, 0, [[0, 1, 2]]]),
    ),
    "fields": Decoder(decode_fields, WIRE, [encode_fields([1, "a", [b"b", {"c": None}]])]),
    "refusal": Decoder(
        _fields(lambda fields: error_from_reply(fields[0] if fields else 0, fields[1:])),
        WIRE,
        [encode_fields([150, "no", {"leader": 1}])],
        packed([150, "no", {"leader": 1}]),
    ),
    "hello": Decoder(
        _fields(Hello.from_fields),
        WIRE,
        [encode_fields(Hello(PROTOCOL_VERSION, "client", "c", 0, "", "b", 0).to_fields())],
        packed([1, "client", "c", 0, "", "b", 0]),
    ),
    "raft message": Decoder(
        _fields(message_from_fields),
        WIRE,
        [encode_fields(message_to_fields(Heartbeat(Term(1), LogIndex(0), 0, quiet=False)))],
        packed(
            message_to_fields(
                AppendRequest(Term(1), LogIndex(0), Term(0), LogIndex(0), LogIndex(0), LogIndex(0))
            )
        ),
    ),
    "package": Decoder(
        decode_transfer_header,
        WIRE,
        [
            encode_transfer_header(PACKAGE),
            encode_transfer_header(PACKAGE._replace(marks=[[1, 2, 3, {"a": 4}]])),
        ],
        packed([*PACKAGE[:7], [MEMBERS, []]]),
    ),
    "node": Decoder(_fields(node_from_fields), WIRE, [encode_fields(NODE)], packed(NODE)),
    "settings": Decoder(
        _fields(settings_from_fields), WIRE, [encode_fields(SETTINGS)], packed(SETTINGS)
    ),
    "topic": Decoder(
        _fields(topic_from_fields),
        WIRE,
        [encode_fields(["t", SETTINGS, PLACED, "token"])],
        packed(["t", SETTINGS, PLACED, "token"]),
    ),
    "client batch": Decoder(check_client_batch, (Refused, *WIRE, *FILE), BATCHES, forged_batch),
    "batch": Decoder(decode_batch, FILE, BATCHES, forged_batch),
    "frame": Decoder(decode_header, FILE, [FRAME]),
    "frames": Decoder(_all_frames, FILE, [FRAME * 3]),
    "gap": Decoder(
        lambda data: without_gaps(LogId(1), data),
        FILE,
        [
            encode_gap(
                LogId(1),
                Gap(LogIndex(1), bytes(8), RecordOffset(0), RecordOffset(9)),
                decode_header(FRAME),
            )
        ],
    ),
    "what compaction has settled": Decoder(
        _fields(decode_clean_point),
        (*WIRE, *FILE),
        [encode_fields([9, 5, [1, 2], [[5, 1_000]], 0])],
        packed([9, 5, [1, 2], [[5, 1_000]], 0]),
    ),
    "payload": Decoder(
        lambda data: decode_payload(data, [("aegis", b"j")]),
        FILE,
        [b'{"a": [1, 2.5, null]}', b"[" * 100 + b"]" * 100, b"9" * 5_000],
    ),
    "declared types": Decoder(
        lambda data: decode_payload(
            b'{"a":["1.5","P1Y"]}', [("aegis-types", data), ("aegis", b"j")]
        ),
        FILE,
        [b'{"values":{"a":["decimal"]}}', b'{"values":[{"1":"duration"}],"name":"A"}'],
    ),
    "text": Decoder(lambda data: decode_payload(data, [("aegis", b"s")]), FILE, [b"text"]),
    "key": Decoder(lambda data: decode_key(data, []), FILE, [b"key"]),
    "metadata command": Decoder(
        metadata.CODEC.decode,
        (*WIRE, *FILE),
        [bytes(msgpack.packb([1, "register_node", NODE]))],
        packed([1, "create_topic", ["t", SETTINGS, PLACED, "token"]]),
    ),
    "segment header": Decoder(
        decode_segment_header,
        FILE,
        [
            encode_segment_header(
                SegmentHeader(LogId(1), LogPoint(LogIndex(4), Term(1), bytes(8), RecordOffset(3)))
            )
        ],
    ),
    "journal": Decoder(
        lambda data: (
            decode_round_header(data, 0),
            scan_journal(data, file="a", generation_min=0),
        ),
        (),
        [b"\0" * 4_096],
    ),
    "checkpoint": Decoder(
        decode_checkpoint, FILE, [encode_checkpoint(CheckpointState(1, 0, 1, 1, 1, ()))]
    ),
    "sparse index": Decoder(lambda data: load_index(LogId(1), LogIndex(1), data), (), [bytes(99)]),
    "manifest": Decoder(
        _on_disk("1", lambda disk, path: read_manifest(disk, f"{path}/1")),
        FILE,
        [encode_checked(kind=MANIFEST_KIND, version=1, body=[1, "t", 0, MEMBERS, False])],
        checked(MANIFEST_KIND, [1, "t", 0, MEMBERS, False]),
    ),
    "marker": Decoder(
        _on_disk(MARKER_NAME, read_marker),
        FILE,
        [encode_checked(kind=MARKER_KIND, version=1, body=[1, [[1, 2]], "why"])],
        checked(MARKER_KIND, [1, [[1, 2]], "why"]),
    ),
    "snapshot": Decoder(
        _on_disk(SNAPSHOT_NAME, lambda disk, path: read_snapshot(disk, path, LogId(1))),
        FILE,
        [encode_checked(kind=SNAPSHOT_KIND, version=2, body=EMPTY_SNAPSHOT)],
        checked(SNAPSHOT_KIND, EMPTY_SNAPSHOT, version=2),
    ),
    "identity": Decoder(
        _on_disk(IDENTITY_NAME, read_identity),
        (*FILE, ConfigError),
        [],
        checked(
            IDENTITY_NAME,
            {"cluster": "c", "node": 1, "incarnation": "i", "founders": ["told"]}
            | {"first": [[1, "i", "h", 7000]], "release": 2},
        ),
    ),
    "layout": Decoder(
        _on_disk("layout", read_layout), (*FILE, ConfigError), [], checked(LAYOUT_KIND, 2)
    ),
    "messages": Decoder(_message, WIRE, [], lambda rng: bytes(msgpack.packb([value(rng)] * 3))),
    "frame of the view": Decoder(
        lambda data: view_frames.decode(data, "c"), WIRE, [msgpack.packb(VIEW)], packed(VIEW)
    ),
    "transaction marker": Decoder(markers.decode_marker, FILE, [MARKER], forged_batch),
    "events of a frame": Decoder(
        lambda data: (event_frames.decode_annotation(data), event_frames.decode_committed(data)),
        FILE,
        [event_frames.encode_annotation([event_frames.StreamEvents("s", 0, bytes(16))])],
        packed({event_frames.EVENTS_KEY: [["s", 0, bytes(16)]], event_frames.COMMITTED_KEY: 1}),
    ),
    "event": Decoder(
        lambda data: [from_record("s", 0, 0, record) for record in decode_batch(_sealed(data))],
        FILE,
        [encode_batch(to_rows("s", [Event("Paid", {"a": 1}, metadata={"by": "x"})]))],
    ),
    "packed change of members": Decoder(
        hosted.MembersChange.unpacked, WIRE, [], lambda rng: spoil(rng, _packed_change(rng))
    ),
    "entry of the view": Decoder(
        MsgpackForPickle.loads,
        (ValueError, TypeError),
        [MsgpackForPickle.dumps([1, {"a": {1, 2}}, (b"x",)])],
    ),
    "slice of a snapshot": Decoder(
        lambda data: decode_slice(data, LogId(1), 0),
        FILE,
        [encode_slice(LogId(1), 0, b"state")],
        checked(SLICE_KIND, [1, 0, b"state"]),
    ),
    "note of a frame": Decoder(
        later.decode_delay_annotation,
        (msgspec.DecodeError, UnicodeDecodeError),
        [
            later.DelayAnnotation(
                later.ClockReading(1, 2), LogId(3), "t", 1, (LogId(4), 5, 6)
            ).encode()
        ],
    ),
    "state": Decoder(values.unpack, FILE, [values.pack(STATE), values.pack([Sample(1)])]),
    **{
        f"command of {name}": Decoder(codec.decode, FILE, [], _commands(union))
        for name, codec, union in (
            ("groups", groups.CODEC, groups.GroupCommand),
            ("subscriptions", subscriptions.CODEC, subscriptions.SubscriptionCommand),
            ("later", later.CODEC, later.Decision),
            ("schedules", SCHEDULE, Schedule),
            ("transactions", transactions.CODEC, transactions.TransactionCommand),
        )
    },
}
