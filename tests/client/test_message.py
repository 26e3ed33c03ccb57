"""`Message("hello")` has a key and no payload, and warns about it."""

from __future__ import annotations

import copy
import inspect
import pickle
from dataclasses import replace

import pytest

from aegis_cluster import Message


def test_a_lone_first_argument_is_refused() -> None:
    with pytest.raises(TypeError, match="write Message\\(payload="):
        Message("hello")
    with pytest.raises(TypeError, match="no payload"):
        Message(b"hello", headers={"source": "web"})


def test_deliberate_messages_do_not_warn() -> None:
    """Warnings are errors in tests."""
    deleting = Message(key="a")
    assert deleting == Message("a", None) == Message("a", payload=None)
    assert Message() == Message(None) == Message(None, None, {}, None)
    again = (copy.copy(deleting), replace(deleting), pickle.loads(pickle.dumps(deleting)))
    assert again == (deleting,) * 3


def test_the_signature_is_that_of_the_fields() -> None:
    assert list(inspect.signature(Message).parameters) == ["key", "payload", "headers", "timestamp"]
    with pytest.raises(TypeError, match="'key'"):
        Message("a", 1, key="b")  # type: ignore[misc]
