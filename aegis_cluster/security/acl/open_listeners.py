"""The listeners of a node that ask for no login."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def kinds_without_login(machine: Mapping[str, Any]) -> set[str]:
    """Return what clients reach without a login, from a node's diagnostics.

    That is "data" for Kafka's protocol and for HTTP with messages, "http" for schemas and metrics,
    and "http_metrics". A listener in `without_login` needs no ACLs, and is left out.
    """
    return {
        "data" if listener["has_data"] else listener["kind"]
        for listener in machine.get("doors", ())
        if not (listener["has_login"] or listener.get("is_exempt") or listener["kind"] == "native")
    }
