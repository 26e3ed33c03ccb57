"""Publishes a change feed's changes in Debezium's form, with a topic for each table."""

from __future__ import annotations

from aegis_cluster.cdc.debezium.publisher import DebeziumConfig, DebeziumPublisher

__all__ = ["DebeziumConfig", "DebeziumPublisher"]
