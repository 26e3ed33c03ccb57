"""The compiled codec takes usual requests and frames, with the results of the code in Python."""

from __future__ import annotations

import random
from collections import Counter
from types import SimpleNamespace

import pytest

from aegis_cluster.wire import plain_codec
from aegis_cluster.wire.codec import codec
from chaos.codec_requests import run_case
from tests.tiers import does_not_apply


@pytest.fixture(autouse=True)
def _compiled():
    if codec is plain_codec:
        does_not_apply("the compiled codec is not in use")


def test_each_function_agrees_with_the_general_code():
    taken = sum((run_case(codec, random.Random(seed)) for seed in range(600)), Counter())
    assert taken.keys() == {"join", "split", "decode", "encode", "header", "check"}
    assert min(taken.values()) > 200


def test_a_check_that_ignores_the_checksums_is_found():
    class Careless:
        def __init__(self, *kinds):
            frames = codec.UsualFrames(*kinds)
            self.encode = frames.encode
            self.decode_header = frames.decode_header
            self.check = lambda _log, data, position, _chain: frames.decode_header(data, position)

    wrong = SimpleNamespace(**vars(codec) | {"UsualFrames": Careless})
    with pytest.raises(AssertionError, match=r"^check"):
        list(map(run_case, [wrong] * 20, map(random.Random, range(20))))
