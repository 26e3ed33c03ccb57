"""Starts, watches and stops the background work of an application.

`block` has `Background`, which runs all kinds of such work. `worker` declares a queue's worker, and
`scheduling` has periodic jobs.
"""

from aegis_cluster.background.block import Background
from aegis_cluster.background.parts import Setup

__all__ = ["Background", "Setup"]
