"""Applies a change feed to another database, exactly once."""

from __future__ import annotations

from aegis_cluster.cdc.mirror.mirror import Mirror
from aegis_cluster.cdc.targets.postgres import PostgresTarget
from aegis_cluster.cdc.targets.sqlite import SQLiteTarget
from aegis_cluster.cdc.targets.target import Target

__all__ = ["Mirror", "PostgresTarget", "SQLiteTarget", "Target"]
