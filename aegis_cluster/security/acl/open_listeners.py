"""The listeners at which ACLs cannot distinguish users, for a node's log and for commands."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from aegis_cluster.config import HostPort
from aegis_cluster.security.acl.model import ANONYMOUS


class OpenListener(NamedTuple):
    """A listener without authentication.

    do: how to close it.
    is_serious: no rule holds there, and the network reaches it.
    """

    what: str
    do: str
    is_serious: bool = False


def open_listeners(machine: Mapping[str, Any]) -> Iterator[OpenListener]:
    """Yield the listeners without authentication, from a node's diagnostics (`machine`), which list
    all listeners under the key "doors".
    """
    for listener in machine.get("doors", ()):
        kind = listener["kind"]
        at = HostPort(listener["host"], listener["port"])
        if listener["has_login"] or kind == "http_metrics":
            continue
        if kind == "native":
            yield OpenListener(
                f"The ACLs do not apply to the native listener at {at}, which has no keys:"
                " whoever reaches it can read and write everything, and change the ACLs.",
                "Give the node keys (`[node.security]`, or `aegis cluster up --secure`).",
                not listener["is_local"],
            )
        else:
            name = "HTTP" if kind == "http" else "Kafka's protocol"
            yield OpenListener(
                f"{name} at {at} has no authentication: whoever reaches it is the user {ANONYMOUS},"
                " with the permissions of that user and of `*`.",
                f"Set `{kind}_users = true` in the configuration file.",
            )
