"""Receipts and received messages for code that blocks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self

from aegis_cluster.basics.payload_types import PayloadT
from aegis_cluster.client import message
from aegis_cluster.client.portal import NO_PORTAL
from aegis_cluster.errors import Misuse

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.portal import (
        Portal,
    )


class Receipt(message.Receipt):
    """See `aegis_cluster.Receipt`."""

    _portal: Portal
    _inner: message.Receipt

    @classmethod
    def _of(cls, portal: Portal, inner: message.Receipt) -> Self:
        receipt = cls(*inner)
        receipt._portal = portal.loose
        receipt._inner = inner
        return receipt

    @property
    def id(self) -> str:
        """See `aegis_cluster.Receipt.id`."""
        return self._inner.id

    @property
    def due(self) -> datetime:
        """See `aegis_cluster.Receipt.due`."""
        return self._inner.due

    def cancel(self, *, timeout: Timeout = None) -> bool:  # type: ignore[override]  # it blocks
        """See `aegis_cluster.Receipt.cancel`."""
        return self._portal.run(self._inner.cancel(timeout=timeout))

    def __eq__(self, other: object) -> bool:
        return self._inner == getattr(other, "_inner", other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = message.Receipt.__hash__

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._inner.__reduce_ex__(protocol)

    def __repr__(self) -> str:
        return repr(self._inner)


class ReceivedMessage(message.ReceivedMessage[PayloadT]):
    """See `aegis_cluster.ReceivedMessage`."""

    __slots__ = ("_inner", "portal")

    def __init__(
        self,
        portal: Portal = NO_PORTAL,
        inner: message.ReceivedMessage | None = None,
        **fields: Any,
    ) -> None:
        """Wrap a message, or take the fields that `dataclasses.replace` passes."""
        if inner is None:
            super().__init__(**fields)
        else:
            super().__init__(*inner._init_arguments(inner.source))  # noqa: SLF001
            self._inner = inner
        self.portal = portal
        """Only this package uses the portal."""

    def ack(self) -> None:  # type: ignore[override]  # the same promise, kept before it returns
        """See `aegis_cluster.ReceivedMessage.ack`."""
        if self.portal is not NO_PORTAL:
            self.portal.run(message.ReceivedMessage.ack(getattr(self, "_inner", self)))

    def nack(self, delay: Seconds | None = None) -> None:  # type: ignore[override]
        """See `aegis_cluster.ReceivedMessage.nack`."""
        if self.portal is NO_PORTAL:
            raise Misuse(message.NOT_DELIVERED)
        self.portal.run(message.ReceivedMessage.nack(getattr(self, "_inner", self), delay))
