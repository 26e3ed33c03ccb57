"""Loads a client's keys for encrypted connections. Without keys, no cryptography is imported."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.basics import arguments
from aegis_cluster.config import SecuritySettings

if TYPE_CHECKING:
    from aegis_cluster.config import StreamingConfig
    from aegis_cluster.security.keys import ClientKeys, LinkKeys


def link_keys(keys: ClientKeys | None, settings: StreamingConfig) -> LinkKeys | None:
    """Load the client's keys; None: those of the settings, if there are any."""
    if keys is None and settings.security == SecuritySettings(insecure=settings.security.insecure):
        return None
    from aegis_cluster.security.keys import ClientKeys, load_client_keys
    from aegis_cluster.security.secret import configured_links

    if keys is None:
        return configured_links(settings)
    arguments.instance(keys, ClientKeys, "keys", "give ClientKeys(key=…, servers=…)")
    return load_client_keys(keys)
