"""Text from other users is shown without any effect on the terminal."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_cluster.basics.text.printable import escape_controls, escape_controls_in_lines


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("a\x1b[31mb", r"a\u001b[31mb"),
        ("a\nb\tc\r", r"a\nb\tc\r"),
        ("\x7f\x9b\x00", r"\u007f\u009b\u0000"),
        ("evil\u202egpj.exe", r"evil\u202egpj.exe"),
        ("half \ud83d", r"half \ud83d"),
        (r"a\nb", r"a\nb"),
        ("José 日本 \u00a0 👩\u200d🔬 שלום", "José 日本 \u00a0 👩\u200d🔬 שלום"),
    ],
)
def test_control_characters_are_escaped_and_others_are_kept(text: str, shown: str) -> None:
    assert escape_controls(text) == shown


def test_line_ends_of_the_program_s_own_text_are_kept() -> None:
    assert escape_controls_in_lines("one\n\x1btwo") == "one\n\\u001btwo"


@given(st.text())
def test_escaped_json_has_the_same_value_on_one_line(text: str) -> None:
    shown = escape_controls(json.dumps(text, ensure_ascii=False))
    assert json.loads(shown) == text
    assert len(shown.splitlines()) == 1
