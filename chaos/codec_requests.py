"""Cases for the codec's functions on ZMTP, requests and frames, which take only usual input.

Whatever such a function takes must give the result of the general code in Python. `chaos.codec`
runs these cases.
"""

from __future__ import annotations

import struct
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

import msgpack

from aegis_cluster.errors import AegisError, InvariantBroken
from aegis_cluster.network import zmtp
from aegis_cluster.wire import frame, plain_codec, protocol
from aegis_cluster.wire.batch import encode_batch

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

_POWERS: Final = [2**bits for bits in (5, 7, 8, 15, 16, 31, 32)]
_NUMBERS: Final = (
    *(sign * power - step for sign in (1, -1) for power in _POWERS for step in (0, 1)),
    0, 1, 2**63 - 1, 2**63, 2**64 - 1, -(2**63),
)  # fmt: skip
_VALUES: Final = (None, True, False, "", "ä" * 20, "x" * 300, b"", bytes(300), 0.5, {"a": 1})
_SIZES: Final = (0, 1, 9, 255, 256, 700, 700, 65_530)
_KINDS: Final = (frame.FrameHeader, frame.DATA, frame.FRAME_VERSION)


def run_case(codec: Any, rng: random.Random) -> Counter[str]:
    """Return how often each function has taken its input. Raises `AssertionError`."""
    taken = Counter[str]()

    def compare(name: str, usual: Any, general: Callable[..., Any], *arguments: Any) -> None:
        if usual is None:
            return
        taken[name] += 1
        try:
            expected = general(*arguments)
        except AegisError as error:
            expected = error
        if repr(usual) != repr(expected):  # `==` takes True for 1
            raise AssertionError(f"{name}{arguments!r:.500}: {usual!r:.500} != {expected!r:.500}")

    with (
        patch.object(zmtp, "codec", plain_codec),
        patch.object(protocol, "codec", plain_codec),
        patch.object(frame, "_USUAL", plain_codec.UsualFrames(*_KINDS)),
    ):
        _zmtp_cases(codec, rng, compare)
        _message_cases(codec, rng, compare)
        _frame_cases(codec.UsualFrames(*_KINDS), rng, compare)
    return taken


def _variants(data: bytes, rng: random.Random) -> list[bytes]:
    """The bytes, and damaged forms of them."""
    variants = [data, data[: rng.randrange(len(data) + 1)], data + rng.randbytes(1)]
    for _ in range(6):
        at = rng.randrange(min(len(data), rng.choice((12, 80, len(data)))))
        byte = rng.choice((data[at] ^ 1 << rng.randrange(8), rng.randrange(256)))
        variants.append(data[:at] + bytes([byte]) + data[at + 1 :])
    return variants


def _zmtp_cases(codec: Any, rng: random.Random, compare: Callable[..., None]) -> None:
    def joined(message: list[Any]) -> bytes:
        return b"".join(zmtp.encode(message)[0])

    def split(data: bytes) -> Any:
        end = zmtp.Zmtp(zmtp.ROUTER, part_bytes_max)
        end.is_ready = True
        messages = end.receive(data)
        return "more has happened" if end.held or end.missing or end.has_news else messages

    part_bytes_max = rng.choice((300, 2**20))
    parts = [rng.randbytes(size) for size in rng.choices(_SIZES, k=rng.randrange(1, 4))]
    message = [rng.choice((part, memoryview(part))) for part in parts]
    compare("join", codec.join_usual_zmtp(message), joined, message)
    for data in _variants(joined(message) + rng.choice((b"", zmtp.PING, joined([b"x"]))), rng):
        compare("split", codec.split_usual_zmtp(data, part_bytes_max), split, data)


def _some_field(rng: random.Random, depth: int = 0) -> Any:
    choice = rng.random()
    if choice < 0.25 and depth < 3:
        return [_some_field(rng, depth + 1) for _ in range(rng.choice((0, 1, 2, 16)))]
    if choice < 0.27:
        return msgpack.unpackb(b"\x91" * rng.randrange(5, 20) + b"\x01")
    return rng.choice(_NUMBERS if choice < 0.8 else _VALUES)


def _message_cases(codec: Any, rng: random.Random, compare: Callable[..., None]) -> None:
    fixed = [rng.randrange(300) if rng.random() < 0.9 else _some_field(rng) for _ in range(4)]
    fields = [*fixed, *(_some_field(rng) for _ in range(rng.randrange(4)))]
    for data in _variants(msgpack.packb(fields), rng):
        message = [data, *[b"part"] * rng.randrange(3)]
        usual = codec.decode_usual_message(protocol.Request, message)
        compare("decode", usual, protocol.decode_request, message)


def _frame_cases(usual: Any, rng: random.Random, compare: Callable[..., None]) -> None:
    def encoded(*arguments: Any) -> tuple[Any, ...]:
        return tuple(frame.encode_data_frame(*arguments))

    def checked(log_id: Any, data: bytes, position: int, chain: bytes | None) -> Any:
        return frame.check_frame(log_id, data, position, previous_chain=chain)

    log_id = rng.choice((1, 2**40))
    index = rng.choice((1, 7, 2**40, 2**63 - 1, 0))
    term = rng.choice((0, 3, 9, frame.TERM_MAX, frame.TERM_MAX + 1))
    chain = rng.randbytes(8)
    batch = encode_batch([(1, None, rng.randbytes(rng.choice(_SIZES[:-1])), [])])
    annotation = rng.randbytes(rng.choice((0, 0, 30)))
    time_ms, offset = rng.choice((-1, 2**41)), rng.choice((0, 2**50))
    arguments = (log_id, index, term, time_ms, chain, batch, offset, annotation)
    compare("encode", usual.encode(*arguments), encoded, *arguments)
    with suppress(InvariantBroken, struct.error):  # the arguments are beyond the limits
        for data in _variants(encoded(*arguments)[1], rng):
            position = rng.choice((0, 5))
            data = bytes(position) + data
            header = usual.decode_header(data, position)
            compare("header", header, frame.decode_header, data, position)
            where = (rng.choice((log_id, log_id, 2)), data, position)
            before = rng.choice((chain, chain, None, bytes(8)))
            compare("check", usual.check(*where, before), checked, *where, before)
