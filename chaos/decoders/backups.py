"""The files of a backup and of remote storage, and the cut that a shard sends for a backup."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Final

import msgpack
import msgspec

from aegis_cluster import versions
from aegis_cluster.backup import manifest
from aegis_cluster.backup.cut import decode_part
from aegis_cluster.errors import CorruptLog, PeerViolation, UnsupportedVersion
from aegis_cluster.ids import LogId, Member, NodeId
from aegis_cluster.storage.files.checked_file import encode_checked
from aegis_cluster.storage.objects import log_objects
from aegis_cluster.storage.types import LOG_BEGIN
from aegis_cluster.wire.messages.backups import LogCut, ShardCut
from aegis_cluster.wire.protocol import Api, Reply
from chaos.decoders.inputs import Decoder, near

if TYPE_CHECKING:
    import random

NAME: Final = "000001-0123abcd"
_STATE: Final = manifest.SavedState(0, b"package", [manifest.BackupChunk(bytes(16), 9)])
_RUN: Final = manifest.FrameRun(bytes(16), 9, LOG_BEGIN)
_LOG: Final = manifest.SavedLog(LogId(1), "t", 0, LOG_BEGIN, [_RUN], _STATE, 0, 0)
MANIFEST: Final = manifest.Manifest(NAME, "c", 0, versions.NEWEST, versions.PROGRAM, 0, [_LOG])
_MEMBER: Final = Member(NodeId(1), "i")
_LED: Final = LogCut(LogId(1), "t", 0, 1, [_MEMBER], LOG_BEGIN, LOG_BEGIN, 0, 0, 0, 0)
CUT: Final = ShardCut(_MEMBER, 1, versions.NEWEST, [LogId(1)], {LogId(1): 1}, [_LED])
_BLOCK: Final = log_objects.Block(0, 9, LOG_BEGIN, LOG_BEGIN, 0)
_OBJECT: Final = log_objects.RemoteObject(NAME, 0, LOG_BEGIN, LOG_BEGIN, 9, 9, 0, 0, 0)
INDEX: Final = log_objects.ObjectIndex(NAME, (_BLOCK,), objects=(_OBJECT,))
_INDEX_SHAPE: Final = msgpack.unpackb(msgpack.packb(INDEX))


def _forged_manifest(rng: random.Random) -> bytes:
    shape = msgpack.unpackb(msgspec.msgpack.encode(MANIFEST))
    body = zlib.compress(msgpack.packb(near(rng, shape)))
    return encode_checked(kind="backup", version=versions.BACKUPS.newest, body=body)


DECODERS: Final = {
    "manifest of a backup": Decoder(
        lambda data: manifest.decode_manifest(data, NAME),
        (CorruptLog, UnsupportedVersion),
        [manifest.encode_manifest(MANIFEST)],
        _forged_manifest,
    ),
    "index of an object in remote storage": Decoder(
        lambda data: log_objects.decode_index(data, NAME),
        (CorruptLog,),
        [INDEX.encode()],
        lambda rng: encode_checked(kind="remote", version=7, body=near(rng, _INDEX_SHAPE)),
    ),
    "state in a backup": Decoder(
        manifest.decode_slices, (CorruptLog,), [manifest.encode_slices([b"slice"])]
    ),
    "cut of a shard": Decoder(
        lambda data: decode_part(Reply(Api.BACKUP_CUT, 1, 0, 0, [], [data]), ShardCut),
        (PeerViolation,),
        [msgspec.msgpack.encode(CUT)],
    ),
}
