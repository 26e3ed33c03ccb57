"""Keeps a process that runs none of its user's code from loading what only that code would need."""

from __future__ import annotations

import gc
import os
import sys
from typing import Final

from aegis_cluster.host import system
from aegis_cluster.host.children import LARGE_BUFFERS

GC_THRESHOLD: Final = 50_000
"""A batch of changes has so many short-lived objects, which need no collection."""


class _WithoutPandas:
    """An import hook. Arrow imports pandas at its first array, if that is installed."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> None:
        if name == "pandas":
            raise ModuleNotFoundError("This process does not use pandas.", name=name)


def prepare_for_views() -> None:
    """Lower the cost of Arrow, NumPy and large batches, for the whole process and for good."""
    sys.meta_path.insert(0, _WithoutPandas())
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # its idle threads spin at first
    gc.set_threshold(GC_THRESHOLD, *gc.get_threshold()[1:])
    if LARGE_BUFFERS.keys().isdisjoint(os.environ):
        system.keep_freed_memory(*map(int, LARGE_BUFFERS.values()))
