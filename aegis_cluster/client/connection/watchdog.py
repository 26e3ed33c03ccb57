"""Gives up on a shard that keeps its connections open, and answers nothing.

The idea: other threads answer a connection's pings, also while the shard's loop is stuck on its
disk. So if a request has waited for a moment, the client greets the shard again (repeats the
handshake), which only its loop answers. That goes over the control link, a separate connection,
where it waits behind no data. Without an answer, all links to the shard are suspended: their
requests fail, and their callers ask other nodes.

The rule it protects: a shard that is only slow keeps its requests, so that no retry adds to its
load. And a client that waits for nothing sends nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.link import HEARTBEAT_BYTES_PER_S

if TYPE_CHECKING:
    from aegis_cluster.client.connection.link import Link

CHECK_INTERVAL_S: Final = 0.25
"""Time is counted in looks (timer ticks), so a blocked event loop is not blamed on the shard."""
POLL_LOOKS: Final = 5
"""A poll may wait for a second if there is nothing new, so its shard is greeted only then."""


@dataclass(slots=True)
class _Wait:
    """The time since a link's shard was last heard."""

    replies: int
    """The replies on the link until then."""
    looks: int = 0
    probed: Link | None = None
    """The link over which the shard was greeted."""
    probed_replies: int = 0
    probed_bytes: int = 0


class Watchdog:
    """Watches the links of one client while requests wait on them.

    control_of: returns the control link to a link's shard; None if no other node could be asked.
    give_up: suspends all links to a link's shard.
    """

    def __init__(
        self, control_of: Callable[[Link], Link | None], give_up: Callable[[Link], None]
    ) -> None:
        self._control_of = control_of
        self._give_up = give_up
        self._loop = asyncio.get_running_loop()
        self._waits: dict[Link, _Wait] = {}
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, link: Link) -> None:
        """Look at a link until no request waits on it."""
        self._waits[link] = _Wait(link.replies)
        if self._timer is None:
            self._timer = self._loop.call_later(CHECK_INTERVAL_S, self._check_waits)

    def close(self) -> None:
        self._waits.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _check_waits(self) -> None:
        stuck = []
        for link, wait in list(self._waits.items()):
            if not link.has_requests:
                link.is_watched = False
                del self._waits[link]
            elif link.replies != wait.replies or _has_answered(wait):
                self._waits[link] = _Wait(link.replies)
            elif self._is_overdue(link, wait):
                self._waits[link] = _Wait(link.replies)
                stuck.append(link)
        self._timer = (
            self._loop.call_later(CHECK_INTERVAL_S, self._check_waits) if self._waits else None
        )
        for link in stuck:
            self._give_up(link)

    def _is_overdue(self, link: Link, wait: _Wait) -> bool:
        """Count a look without an answer, and greet the shard when that is due."""
        wait.looks += 1
        if wait.probed is not None:
            return wait.looks * CHECK_INTERVAL_S >= link.timeout_s
        is_due = wait.looks >= POLL_LOOKS or not link.only_polls
        if is_due and (control := self._control_of(link)) is not None:
            wait.looks = 0
            wait.probed = control
            wait.probed_replies = control.replies
            wait.probed_bytes = control.received_bytes
            control.probe()
        return False


def _has_answered(wait: _Wait) -> bool:
    """Whether the shard has replied to anything since it was greeted, or a long reply arrives."""
    control = wait.probed
    if control is None:
        return False
    pings = HEARTBEAT_BYTES_PER_S * control.timeout_s
    is_arriving = control.received_bytes - wait.probed_bytes > pings
    return control.replies != wait.probed_replies or control.refusal is not None or is_arriving
