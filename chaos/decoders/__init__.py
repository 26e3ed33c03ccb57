"""All decoders of the project, with valid sample inputs and the errors that they may raise.

The idea: one table is used briefly by `tests/chaos`, and for longer by `tools/fuzz`. Inputs
are valid bytes that were changed: bits are flipped, parts are cut or inserted, numbers are replaced
by extreme ones. If a checksum protects the content, half of the inputs have a correct one, so that
the code behind the check is tested, too.

The rule it protects: a decoder accepts its input or raises one of its listed errors, within limited
time and memory.
"""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING, Final

from chaos.decoders import backups, databases, kafka, native, schemas, texts
from chaos.decoders.inputs import Decoder, spoil

if TYPE_CHECKING:
    import random

SECONDS_MAX: Final = 10.0
"""The time limit for one input, on a busy machine."""
DECODERS: Final[dict[str, Decoder]] = {
    **native.DECODERS,
    **texts.DECODERS,
    **kafka.DECODERS,
    **schemas.DECODERS,
    **databases.DECODERS,
    **backups.DECODERS,
}


def try_one(name: str, rng: random.Random) -> None:
    """Give one input to one decoder. Raises any error that the decoder must not raise."""
    decoder = DECODERS[name]
    if decoder.forge is not None and rng.random() < 0.5:
        data = decoder.forge(rng)
    else:
        data = spoil(rng, rng.choice(decoder.samples) if decoder.samples else b"")
    began = time.monotonic()
    with contextlib.suppress(*decoder.may_raise):
        decoder.decode(data)
    took = time.monotonic() - began
    if took > SECONDS_MAX:
        raise TimeoutError(f"{name} took {took:.1f} s for {len(data)} bytes: {data[:200]!r}")
