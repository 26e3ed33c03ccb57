"""The package's names use the words of docs/architecture.md, and each variable names its thing."""

import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "aegis_cluster"

RETIRED = {
    "lanes?": "partition buffer, link number or key queue",
    "scout(s|ing)?": "reader",
    "burials?|bury|buried": "dead letter",
    "spared": "not counted",
    "guests?|rosters?": "member",
    "heirs?": "successor",
    "legs?": "sub-request",
    "questions?": "read, or query",
    "places?": "partition, index or position",
}
VAGUE = {"found", "one", "ones", "ASK_S", "RECORD_OVERHEAD_BYTES"}
RELEASED = {
    "to_bury", "scouts", "questions_topic", "take_place_of",
    "client/message.py place", "client/publish/pending.py place", "client/read/buffer.py places",
    "cdc/mirror/postgres.py place", "cdc/mirror/target.py place",
}  # fmt: skip
"""Programs of users may have these names, everywhere or in one file."""
PLAIN_ENGLISH = {"in_place", "put_in_place", "kafka/single_batch.py ones"}

_PROSE = re.compile(r'""".*?"""|"(?:\\.|[^"\\\n])*"|\'(?:\\.|[^\'\\\n])*\'|#[^\n]*', re.DOTALL)
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_RETIRED = re.compile("|".join(RETIRED), re.IGNORECASE)


def wrong_names(source):
    names = set(re.findall(r"\w+", _PROSE.sub(" ", source)))
    suspects = filter(_RETIRED.search, names)
    return names & VAGUE | {n for n in suspects if any(map(_RETIRED.fullmatch, _WORD.findall(n)))}


def test_no_name_has_a_retired_word():
    wrong = set()
    for path in PACKAGE.rglob("*.py"):
        file = path.relative_to(PACKAGE).as_posix()
        names = wrong_names(path.read_text(encoding="utf-8")) - RELEASED - PLAIN_ENGLISH
        wrong |= {f"{file} {name}" for name in names}
    assert not wrong - RELEASED - PLAIN_ENGLISH, f"Use the thing's own name, or: {RETIRED}"


@pytest.mark.parametrize(
    ("source", "wrong"),
    [
        ("for one in self._lanes: found = LaneQueue", {"one", "_lanes", "found", "LaneQueue"}),
        ('TAG = "bury"  # one lane\n"""A guest.\n"""', set()),
        ("replace(TopicNotFound, planes, one_of, legal)", set()),
    ],
)
def test_words_count_in_names_only(source, wrong):
    assert wrong_names(source) == wrong
