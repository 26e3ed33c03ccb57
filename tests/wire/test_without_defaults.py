"""A reply may leave out its trailing defaults, and readers put them back."""

import pytest

from aegis_cluster.wire.messages.base import Message, read


class Page(Message):
    name: str
    count: int = 0
    note: str = ""


@pytest.mark.parametrize(
    ("page", "sent"),
    [
        (Page(""), [""]),
        (Page("a", count=1), ["a", 1]),
        (Page("a", note="late"), ["a", 0, "late"]),
    ],
)
def test_only_trailing_defaults_are_left_out(page, sent):
    assert list(page.without_defaults()) == sent
    assert read(Page, sent) == page
