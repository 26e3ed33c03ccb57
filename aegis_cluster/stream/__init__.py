"""Stream processing on the client library alone: reads topics, keeps state, writes topics.

In: a topology (`StreamProcessor`, `topology`), which is a plain value. A `Task` processes one
partition and is a plain object too. A `Worker` runs tasks for the partitions of a consumer group,
keeps their state in changelog topics, and commits results, state and positions together.

Terms of this package:

- A *step* is an operator of the topology. Its *shape* is the settings on which its state depends,
  and its *label* is "name: shape".
- A *deployment* is the stored topology, and its *generation* is its version.
- A record's *mark* is the watermark after it, its *origin* is its source offset, and its *stamp* is
  the log append time of its source record.
- The *writers* of a task are the upstream tasks that send to its repartition topic.
- A *live table* follows updates and deletes. A *rebuild* computes it again from its current rows,
  and a *fill* gives a new step the records that were read before it was added.

The rule: this package knows the public client only, and not the broker. `topology`, `task`, `steps`
and their neighbours use no clock, socket or file.
"""

from __future__ import annotations

from aegis_cluster.stream.admin.reset import Reset, delete_application, reset_application
from aegis_cluster.stream.admin.skips import skip_failure
from aegis_cluster.stream.aggregates import (
    Aggregator,
    Avg,
    Collect,
    Count,
    First,
    Last,
    Max,
    Min,
    Reduce,
    Sum,
)
from aegis_cluster.stream.database import DatabaseSink
from aegis_cluster.stream.deployments.plan import Plan, StepPlan
from aegis_cluster.stream.errors import ProcessingFailed, TopologyChanged, WindowTooLarge
from aegis_cluster.stream.event_time import PROCESSING_TIME
from aegis_cluster.stream.freshness import Freshness, MaterializedView, SourceCommit
from aegis_cluster.stream.keyed_state import State, Timer
from aegis_cluster.stream.other_sources import changes, events
from aegis_cluster.stream.processor import (
    GroupedTable,
    Stream,
    StreamProcessor,
    Table,
    WindowedStream,
)
from aegis_cluster.stream.record import Record, WindowBounds
from aegis_cluster.stream.runtime.notices import Totals
from aegis_cluster.stream.runtime.replay import ReplayedLetters
from aegis_cluster.stream.settings import ProcessorSettings
from aegis_cluster.stream.sinks.table_sink import TableSink
from aegis_cluster.stream.topology import Topology
from aegis_cluster.stream.windows import Hopping, Session, Sliding, Tumbling, Window

__all__ = [
    "PROCESSING_TIME",
    "Aggregator",
    "Avg",
    "Collect",
    "Count",
    "DatabaseSink",
    "First",
    "Freshness",
    "GroupedTable",
    "Hopping",
    "Last",
    "MaterializedView",
    "Max",
    "Min",
    "Plan",
    "ProcessingFailed",
    "ProcessorSettings",
    "Record",
    "Reduce",
    "ReplayedLetters",
    "Reset",
    "Session",
    "Sliding",
    "SourceCommit",
    "State",
    "StepPlan",
    "Stream",
    "StreamProcessor",
    "Sum",
    "Table",
    "TableSink",
    "Timer",
    "Topology",
    "TopologyChanged",
    "Totals",
    "Tumbling",
    "Window",
    "WindowBounds",
    "WindowTooLarge",
    "WindowedStream",
    "changes",
    "delete_application",
    "events",
    "reset_application",
    "skip_failure",
]
