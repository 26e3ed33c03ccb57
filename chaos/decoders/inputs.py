"""What a decoder is, and the ways to make invalid input from valid one."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgpack

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Sequence

NUMBERS: Final = (0, 1, 127, 128, 255, 2**15, 2**16 - 1, 2**31 - 1, 2**31, 2**32 - 1, 2**63 - 1)


@dataclass(frozen=True)
class Decoder:
    decode: Callable[[bytes], Any]
    may_raise: tuple[type[Exception], ...]
    samples: Sequence[bytes]
    forge: Callable[[random.Random], bytes] | None = None
    """Makes input with correct checksums and random content."""


def spoil(rng: random.Random, good: bytes) -> bytes:
    """Make random changes to valid bytes."""
    data = bytearray(good)
    for _ in range(rng.choice((0, 1, 1, 2, 5))):
        place = rng.randrange(len(data) + 1)
        match rng.randrange(6):
            case 0 if data:
                data[place % len(data)] ^= 1 << rng.randrange(8)
            case 1:
                del data[place:]
            case 2:
                data[place:place] = rng.randbytes(rng.choice((1, 4, 100)))
            case 3:
                size = rng.choice((1, 2, 4, 8))
                number = rng.choice(NUMBERS) % (1 << 8 * size)
                data[place : place + size] = number.to_bytes(size, rng.choice(("big", "little")))
            case 4:
                data[place : place + rng.choice((1, 8))] = b""
            case _:
                data = bytearray(rng.randbytes(rng.choice((0, 1, 20, 300))))
    return bytes(data)


def value(rng: random.Random, depth: int = 4) -> Any:
    """A random value that msgpack can encode."""
    if depth and rng.random() < 0.35:
        return [value(rng, depth - 1) for _ in range(rng.randrange(7))]
    scalars: tuple[Any, ...] = (
        None, True, False, -1, 0, 1, 2, 7, 2**31, 2**63 - 1, 2**64 - 1, -(2**63), 0.5, "t", "",
        "../x", "x" * 300, b"", b"\0" * 8, b"\xff" * 40, {"a": 1}, {},
    )  # fmt: skip
    return rng.choice(scalars)


def near(rng: random.Random, shape: Any) -> Any:
    """A copy of `shape` in which some parts are replaced or missing."""
    if rng.random() < 0.12:
        return value(rng)
    if isinstance(shape, (list, tuple)):
        items = [near(rng, item) for item in shape]
        return items[: rng.randrange(len(items) + 1)] if rng.random() < 0.06 else items
    if isinstance(shape, dict):
        return {key: near(rng, item) for key, item in shape.items() if rng.random() > 0.05}
    return shape


def packed(shape: Any) -> Callable[[random.Random], bytes]:
    return lambda rng: bytes(msgpack.packb(near(rng, shape)))


def overwritten(samples: Sequence[bytes]) -> Callable[[random.Random], bytes]:
    """Make bytes of which a few are changed in their place, so that most lengths stay right."""

    def forge(rng: random.Random) -> bytes:
        data = bytearray(rng.choice(samples))
        for _ in range(rng.choice((1, 1, 2, 4))):
            data[rng.randrange(len(data))] = rng.choice((0, 1, 2, 3, 254, 255, rng.randrange(256)))
        return bytes(data)

    return forge


def mixed(samples: Sequence[bytes]) -> Callable[[random.Random], bytes]:
    """Make texts in which a few words are missing, or replaced by others of the samples."""
    texts = [re.findall(rb"\w+|\W", sample) for sample in samples]
    words = [word for text in texts for word in text] + [b"%d" % number for number in NUMBERS]

    def forge(rng: random.Random) -> bytes:
        text = list(rng.choice(texts))
        for _ in range(rng.choice((1, 1, 2, 4))):
            at = rng.randrange(len(text) + 1)
            text[at : at + rng.randrange(3)] = rng.choices(words, k=rng.randrange(3))
        return b"".join(text)

    return forge


def grafted(samples: Sequence[bytes]) -> Callable[[random.Random], bytes]:
    """Make JSON in which a few values are replaced by others, or moved under other keys."""

    def places(parent: Any) -> list[tuple[Any, Any]]:
        keys = range(len(parent)) if isinstance(parent, list) else parent
        inner = (parent[key] for key in keys if isinstance(parent[key], list | dict))
        return [(parent, key) for key in keys] + [place for each in inner for place in places(each)]

    donors = places([json.loads(sample) for sample in samples])
    odd: tuple[Any, ...] = (None, True, -1, 0, 0.5, 2**64, "", "#", "http://[", [], {}, [[]])

    def forge(rng: random.Random) -> bytes:
        whole = [json.loads(rng.choice(samples))]
        for parent, key in rng.choices(places(whole), k=rng.choice((1, 1, 2, 4))):
            donor, name = rng.choice(donors)
            if isinstance(parent, dict) and isinstance(name, str) and rng.random() < 0.4:
                key = name
            parent[key] = rng.choice(odd) if rng.random() < 0.4 else donor[name]
        return json.dumps(whole[0]).encode()

    return forge


def of_text(parse: Callable[[str], Any]) -> Callable[[bytes], Any]:
    return lambda data: parse(data.decode(errors="replace"))


def in_parts(*parts: bytes) -> bytes:
    """Join the messages of a stream, so that changes of its bytes mostly stay within one."""
    return b"\xfa\xfb".join(parts)


def parts_of(data: bytes) -> list[bytes]:
    return [part for part in data.split(b"\xfa\xfb") if part]
