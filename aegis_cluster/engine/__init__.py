"""The engine, with which a program publishes, reads and manages topics.

`streaming_engine` opens and closes it, and `calls` has what an open engine can do. `channel` has
these calls for one topic. `embedded` and `shared_directory` run a node in the caller's process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.basics.lazy_imports import lazy_imports
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.engine.calls import EngineStats
from aegis_cluster.engine.channel import Channel
from aegis_cluster.engine.streaming_engine import StreamingEngine

if TYPE_CHECKING:
    from aegis_cluster.client.topic_description import TopicDescription
else:
    _, __getattr__ = lazy_imports(__name__, {".client.topic_description": "TopicDescription"})

__all__ = ["Channel", "EngineStats", "StreamingEngine", "TopicConfig", "TopicDescription"]
