"""The form in which a join compares a key with the key of a message."""

import pytest

from aegis_cluster.stream.common.message_keys import as_message_key


@pytest.mark.parametrize(
    ("key", "text"),
    [(7, "7"), (7.0, "7"), (("a", 1), '["a",1]'), (None, None), (("a", None), None)],
)
def test_a_key_with_a_null_matches_no_message(key, text):
    assert as_message_key(key) == text
