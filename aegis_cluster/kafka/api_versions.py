"""Advertises the requests that are answered, and the features that the cluster has switched on.

The idea: the versions of requests depend on the program alone, because a client keeps them for as
long as its connection lasts. The features follow the release at which the cluster is finalized (the
last completed upgrade), which is also their epoch, and clients use the newest that any broker has
reported.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import (
    ApiVersion,
    ApiVersionsRequest,
    ApiVersionsResponse,
    FinalizedFeatureKey,
    SupportedFeatureKey,
)
from aegis_cluster.kafka.messages.records import ProduceRequest

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway
    from aegis_cluster.kafka.messages.base import KafkaRequest

FEATURES: Final = {"group.version": 1, "share.version": 1, "transaction.version": 2}
"""The level of each feature (KIP-848, 932 and 890)."""
LIBRDKAFKA: Final = ("rdkafka", "confluent-kafka-")
"""The libraries that are built on it have one of these in their name or version."""
LEVEL_0_SINCE: Final = 4
"""Clients of earlier versions fail on a feature whose lowest level is 0 (KAFKA-17011)."""


async def api_versions(
    kinds: Iterable[type[KafkaRequest[Any]]],
    gateway: Gateway,
    caller: Caller,
    request: ApiVersionsRequest,
) -> ApiVersionsResponse:
    """Answer ApiVersions.

    kinds: the requests that are answered, besides this one and Produce.
    """
    software = f"{request.client_software_name} {request.client_software_version}"
    caller.connection.is_librdkafka = any(name in software for name in LIBRDKAFKA)
    caller.connection.is_nameless = not request.client_software_name
    apis = [ApiVersionsRequest.api, ProduceRequest.api, *(kind.api for kind in kinds)]
    listed = sorted((api.key, api.versions[0], api.versions[-1]) for api in apis)
    response = ApiVersionsResponse(api_keys=[ApiVersion(*row) for row in listed])
    if caller.version not in ApiVersionsRequest.api.versions:
        response.error_code = ErrorCode.UNSUPPORTED_VERSION
    elif ApiVersionsRequest.api.is_flexible(caller.version):
        if caller.version >= LEVEL_0_SINCE:
            response.supported_features = [
                SupportedFeatureKey(name, 0, level) for name, level in FEATURES.items()
            ]
        await gateway.brokers.ready()
        release = gateway.cluster.metadata.release
        if gateway.cluster.metadata.nodes:  # otherwise no node has reported the release yet
            response.finalized_features_epoch = release
            response.finalized_features = [
                FinalizedFeatureKey(name, level, level) for name, level in FEATURES.items()
            ]
    return response
