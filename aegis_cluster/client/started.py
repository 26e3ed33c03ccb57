"""What a `Background` block needs of its parts. Each has an `_in_background` that yields this."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.client.health import Health


class Started(NamedTuple):
    """A part that is ready.

    run: does or awaits its work, and raises its failure. healthy: takes `timeout=`. stop: lets
    `run` return soon; None: it is cancelled. value: for `Background.running`.
    """

    run: Callable[[], Coroutine[Any, Any, object]]
    healthy: Callable[..., Awaitable[Health]] | None = None
    stop: Callable[[], None] | None = None
    value: object = None
