"""Starts, watches and stops the background work of an application."""

from aegis_cluster.background.block import Background

__all__ = ["Background"]
