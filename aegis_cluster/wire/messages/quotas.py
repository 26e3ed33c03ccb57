"""Quotas, which of them applies to a client, and the requests about them."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from aegis_cluster.limits import QUOTA_NAME_CHARS_MAX, QUOTAS_MAX
from aegis_cluster.wire.messages.base import Message, Number, Request
from aegis_cluster.wire.messages.records import MetadataChanged
from aegis_cluster.wire.protocol import NUMBER_MAX, Api

DEFAULT: Final = "<default>"
"""In the place of a name: each user, or each client id, that has no quota of its own."""

_Name = Annotated[str, Meta(max_length=QUOTA_NAME_CHARS_MAX)]
Rate = Annotated[int, Meta(ge=1, le=NUMBER_MAX)]
"""Bytes per second."""


class Direction(StrEnum):
    WRITE = "write"
    READ = "read"


class Entity(NamedTuple):
    """Whose quota it is. Each part is a name, `DEFAULT`, or None if it plays no role. Only Kafka
    clients have a client id."""

    user: _Name | None
    client_id: _Name | None = None


class Quota(NamedTuple):
    """The bytes per second that an entity may write and read; None: no limit."""

    entity: Entity
    write: Rate | None = None
    read: Rate | None = None

    def rate(self, direction: Direction) -> int | None:
        return self.write if direction is Direction.WRITE else self.read


class QuotaChange(NamedTuple):
    """A change of a quota.

    rate: None removes the limit.
    """

    entity: Entity
    direction: Direction
    rate: Rate | None


class Budget(NamedTuple):
    """A rate and the clients that share it. Each user or client id has its own of a default.

    entity: their own names.
    source: the entity of the quota.
    """

    entity: Entity
    direction: Direction
    rate: Rate
    source: Entity


def budget_of(
    quotas: Mapping[Entity, Quota], user: str, client_id: str | None, direction: Direction
) -> Budget | None:
    """Return the budget of a client, by the most specific quota as in Kafka; None: no limit."""
    client_ids = (None,) if client_id is None else (client_id, DEFAULT, None)
    for of_user in (user, DEFAULT, None):
        for of_client in client_ids:
            quota = quotas.get(Entity(of_user, of_client))
            if quota is not None and (rate := quota.rate(direction)) is not None:
                sharers = Entity(
                    None if of_user is None else user[:QUOTA_NAME_CHARS_MAX],
                    None if of_client is None else (client_id or "")[:QUOTA_NAME_CHARS_MAX],
                )
                return Budget(sharers, direction, rate, quota.entity)
    return None


def is_budget_current(quotas: Mapping[Entity, Quota], budget: Budget) -> bool:
    """Whether a budget's quota is unchanged, and no other one of its clients comes first."""
    user, client_id = budget.entity
    return budget_of(quotas, user or "", client_id, budget.direction) == budget


class Usage(NamedTuple):
    """The bytes of a budget, and the time in which some had to wait, since the controller has
    begun to count."""

    budget: Budget
    size: Number
    delayed_ms: Number


class ChangeQuotas(Request[MetadataChanged]):
    """Make all of these changes, in order, or none."""

    api = Api.QUOTA_CHANGE
    changes: Annotated[list[QuotaChange], Meta(max_length=1_000)]


class Quotas(Message):
    """The quotas.

    index: that of the last change of any quota.
    quotas: None if the caller has them.
    """

    index: Number
    quotas: Annotated[list[Quota], Meta(max_length=QUOTAS_MAX)] | None


class AskQuotas(Request[Quotas]):
    """Requests the quotas.

    known: the index of the quotas that the caller has.
    """

    api = Api.QUOTA_LIST
    known: Number | None = None


class Usages(Message):
    usages: list[Usage]


class AskUsages(Request[Usages]):
    """Ask the controller for the budgets in use, those with most delay first."""

    api = Api.QUOTA_USAGE


class QuotaReserved(Message):
    wait_ms: Number


class ReserveQuota(Request[QuotaReserved]):
    """A broker or a gateway asks the controller when it may let so many bytes pass."""

    api = Api.QUOTA_BOOK
    budget: Budget
    size: Number


class ThrottleNotice(Message):
    """A notice without a request: a quota holds back the answers to these requests, by their
    correlation numbers; none: the records of long polls. It has the number `NOTICE`, so earlier
    releases pass over it."""

    requests: list[Number]


NOTICE: Final = NUMBER_MAX
NOTICE_EVERY_MS: Final = 250
RESERVATION_TIMEOUT_MS: Final = 500
"""The longest wait for the answer to a `ReserveQuota`."""
