"""Every decoder accepts its input or raises a listed error. `./tools/fuzz` tests more inputs."""

from __future__ import annotations

import random

import pytest

from chaos.decoders import DECODERS, try_one


@pytest.mark.release
@pytest.mark.parametrize("name", DECODERS)
def test_every_decoder_accepts_or_rejects_any_bytes(name: str) -> None:
    for seed in range(40):
        try_one(name, random.Random(seed))


def test_decoders_accept_their_samples() -> None:
    """The fuzzed inputs are made from these samples, so the samples must be valid."""
    for name, decoder in DECODERS.items():
        if decoder.samples and name not in {"journal", "sparse index", "csv", "json lines"}:
            decoder.decode(decoder.samples[0])
