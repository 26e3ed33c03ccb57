"""Plays one session."""

from __future__ import annotations

import contextlib
import secrets
from typing import TYPE_CHECKING, NamedTuple

from chaos.kafka.pair import Mismatch, Pair, Parted
from chaos.kafka.sessions import SESSIONS

if TYPE_CHECKING:
    from collections import Counter

    from chaos.kafka.pair import Broker


class Outcome(NamedTuple):
    """met: the differences that we mean. mismatch: another one, at the last step; "": none."""

    steps: list[str]
    met: Counter[str]
    mismatch: str = ""


def play(session: str, seed: int, ours: Broker, kafka: Broker) -> Outcome:
    """Its names are new each time, so that the same brokers can play a seed again."""
    with contextlib.closing(ours), contextlib.closing(kafka):
        pair = Pair(ours, kafka, f"{session} {seed}", f"t{secrets.token_hex(4)}")
        try:
            with contextlib.suppress(Parted):
                SESSIONS[session](pair)
        except Mismatch as mismatch:
            return Outcome(pair.steps, pair.met, str(mismatch))
        return Outcome(pair.steps, pair.met)
