"""The table of all requests that are answered, each with the function that answers it.

These requests are advertised to clients, and so is Produce, which each connection answers without a
task. Each module brings a table of its own.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.kafka import metadata
from aegis_cluster.kafka.admin import configs, elections, log_dirs, reassignments, topics
from aegis_cluster.kafka.api_versions import api_versions
from aegis_cluster.kafka.groups import membership
from aegis_cluster.kafka.groups import offsets as group_offsets
from aegis_cluster.kafka.groups import queries as group_queries
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from aegis_cluster.kafka.records import fetch, offsets
from aegis_cluster.kafka.security import acls, quotas, sasl, users
from aegis_cluster.kafka.share import fetch as share_fetch
from aegis_cluster.kafka.share import membership as share_membership
from aegis_cluster.kafka.share import offsets as share_offsets
from aegis_cluster.kafka.transactions import partitions, producers, queries, steps

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Handlers

_OTHERS: Final[Handlers] = {
    **metadata.HANDLERS,
    **fetch.HANDLERS,
    **offsets.HANDLERS,
    **topics.HANDLERS,
    **configs.HANDLERS,
    **log_dirs.HANDLERS,
    **reassignments.HANDLERS,
    **elections.HANDLERS,
    **sasl.HANDLERS,
    **acls.HANDLERS,
    **quotas.HANDLERS,
    **users.HANDLERS,
    **membership.HANDLERS,
    **group_offsets.HANDLERS,
    **group_queries.HANDLERS,
    **share_membership.HANDLERS,
    **share_fetch.HANDLERS,
    **share_offsets.HANDLERS,
    **producers.HANDLERS,
    **steps.HANDLERS,
    **queries.HANDLERS,
    **partitions.HANDLERS,
}
HANDLERS: Final[Handlers] = {
    **_OTHERS,
    ApiVersionsRequest: partial(api_versions, _OTHERS),
}
