"""The messages of PLAIN and SCRAM, with the example of RFC 7677."""

from __future__ import annotations

import contextlib
from base64 import b64decode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_cluster.errors import Unauthorized
from aegis_cluster.kafka.security.sasl_mechanisms import Challenge, read_opening, read_plain
from aegis_cluster.logins.passwords import decoy, derive, new_user

SALT = b"W22ZaJ0SNY7soEsUEjb6gQ=="
CREDENTIAL = derive("SCRAM-SHA-256", b"pencil", b64decode(SALT), 4_096)
FIRST = b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO"
OWN_NONCE = b"%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
NONCE = b"rOprNGfwEbeRWgbNEkqO" + OWN_NONCE
FINAL = b"c=biws,r=" + NONCE + b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="


def test_the_example_of_the_rfc():
    challenge = Challenge(read_opening(FIRST), CREDENTIAL, OWN_NONCE)
    assert challenge.name == "user"
    assert challenge.message == b"r=" + NONCE + b",s=" + SALT + b",i=4096"
    assert challenge.check(FINAL) == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="


@pytest.mark.parametrize(
    ("first", "own_nonce", "final"),
    [
        (FIRST, b"another", FINAL),
        (b"y" + FIRST[1:], OWN_NONCE, FINAL),
        (FIRST, OWN_NONCE, FINAL.replace(b"p=d", b"p=e")),
        (FIRST, OWN_NONCE, FINAL[:-4]),
        (FIRST, OWN_NONCE, FINAL[:-1]),
        (FIRST, OWN_NONCE, FINAL.partition(b",p=")[0] + b",p="),
        (FIRST.replace(b"n,,", b"n,a=admin,"), OWN_NONCE, FINAL),
        (FIRST.replace(b"n,,", b"p=tls-unique,,"), OWN_NONCE, FINAL),
    ],
    ids=range(8),
)
def test_a_changed_or_repeated_dialogue_fails(first, own_nonce, final):
    with pytest.raises(Unauthorized):
        Challenge(read_opening(first), CREDENTIAL, own_nonce).check(final)


def test_an_unknown_user_looks_like_a_known_one():
    for real in new_user("ann", b"pencil").credentials:
        invented = decoy(real.mechanism, "bob", b"secret")
        assert (len(invented.salt), invented.iterations) == (len(real.salt), real.iterations)
        assert invented == decoy(real.mechanism, "bob", b"secret")
        assert invented.salt != decoy(real.mechanism, "eve", b"secret").salt


def test_plain():
    assert read_plain(b"\0ann\0pencil") == read_plain(b"ann\0ann\0pencil") == ("ann", b"pencil")
    for wrong in (b"", b"ann\0pencil", b"bob\0ann\0pencil", b"\0ann\0pen\0cil"):
        with pytest.raises(Unauthorized):
            read_plain(wrong)


@given(st.integers(0, len(FINAL)), st.binary(min_size=1, max_size=8))
def test_damaged_messages_raise_nothing_but_a_refusal(at, extra):
    with contextlib.suppress(Unauthorized):
        read_opening(FIRST[:at] + extra + FIRST[at:])
    with pytest.raises(Unauthorized):
        Challenge(read_opening(FIRST), CREDENTIAL, OWN_NONCE).check(FINAL[:at] + extra + FINAL[at:])
