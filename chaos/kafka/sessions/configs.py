"""Topics are created, configured, widened and deleted, with values that are right and wrong."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.kafka.messages import topics as wire
from chaos.kafka import topics
from chaos.kafka.answers import plain

if TYPE_CHECKING:
    from chaos.kafka.pair import Pair

STEPS: Final = 20
_LONGS: Final = ("0", "1", "-1", "-2", "86400000", " 60000 ", str(2**63 - 1), str(2**63), "1.5", "")
_FLAGS: Final = ("true", "false", "False", "no")
VALUES: Final = {
    "cleanup.policy": ("compact", "delete", "delete,compact", "compact, delete", "", "keep"),
    "compression.type": ("producer", "uncompressed", "gzip", "zstd", "none", "LZ4"),
    "compression.gzip.level": ("1", "-1", "0", "10"),
    "delete.retention.ms": _LONGS,
    "file.delete.delay.ms": _LONGS,
    "flush.messages": _LONGS,
    "follower.replication.throttled.replicas": ("*", "", "0:1," * 30 + "1:1", "all"),
    "max.compaction.lag.ms": _LONGS,
    "max.message.bytes": ("0", "1000", "2000000", "100000000", "-1", str(2**31)),
    "message.timestamp.after.max.ms": _LONGS,
    "message.timestamp.before.max.ms": _LONGS,
    "message.timestamp.type": ("CreateTime", "LogAppendTime", "createtime"),
    "min.cleanable.dirty.ratio": ("0", "0.01", "1", "1.1", "half"),
    "min.compaction.lag.ms": _LONGS,
    "min.insync.replicas": ("1", "2", "0"),
    "preallocate": _FLAGS,
    "remote.storage.enable": ("false", "False", "no"),
    "retention.bytes": _LONGS,
    "retention.ms": _LONGS,
    "segment.bytes": ("1048576", "1073741824", "1000", str(2**31)),
    "segment.ms": _LONGS,
    "unclean.leader.election.enable": _FLAGS,
    "no.such.config": ("1",),
}


def _drawn(pair: Pair) -> tuple[str, str]:
    name = pair.random.choice(list(VALUES))
    return name, pair.random.choice(VALUES[name])


def _create(pair: Pair) -> None:
    configs = dict(_drawn(pair) for _ in range(pair.random.randrange(2)))
    topics.create(pair, pair.name, pair.random.choice((1, 2, 2, -1, 0)), configs)
    topics.describe_configs(pair, pair.name)


def _create_with_odd_name(pair: Pair) -> None:
    names = ("", ".", "..", f"{pair.name} b", f"{pair.name}-ü", f"{pair.name}/b")
    lengths = (pair.name.ljust(249, "x"), pair.name.ljust(250, "x"))
    topics.create(pair, pair.random.choice((*names, *lengths)), 1, {})


def _alter_one(pair: Pair) -> None:
    (operation,) = pair.random.choices(topics.OPERATIONS, (8, 2, 1, 1))
    topics.alter(pair, pair.name, *_drawn(pair), operation)


def _alter_all(pair: Pair) -> None:
    name, value = _drawn(pair)
    config = wire.AlterableConfig(name, value)
    resource = wire.AlterConfigsResource(topics.TOPIC, pair.name, [config])
    request, version = wire.AlterConfigsRequest([resource]), pair.version(wire.AlterConfigsRequest)
    pair.change(
        f"replace all by {name} {value!r:.40}",
        lambda broker: plain(broker.ask(request, version).responses[0]),
    )
    topics.describe_configs(pair, pair.name)


def _widen(pair: Pair) -> None:
    count = pair.random.randrange(7)
    topic = wire.CreatePartitionsTopic(pair.name, count, None)
    request = wire.CreatePartitionsRequest([topic], topics.TIMEOUT_MS)
    version = pair.version(wire.CreatePartitionsRequest)
    pair.change(f"widen to {count}", lambda broker: plain(broker.ask(request, version)))
    topics.describe(pair, pair.name)


def _delete(pair: Pair) -> None:
    states = [wire.DeleteTopicState(pair.name)]
    request = wire.DeleteTopicsRequest(states, [pair.name], topics.TIMEOUT_MS)
    version = pair.version(wire.DeleteTopicsRequest)
    pair.change("delete the topic", lambda broker: plain(broker.ask(request, version), "topic_id"))
    topics.describe(pair, pair.name)


def play(pair: Pair) -> None:
    topics.create(pair, pair.name, 1, {})
    weights = {
        _create: 3,
        _create_with_odd_name: 0.5,
        _alter_one: 12,
        _alter_all: 2,
        _widen: 1,
        _delete: 0.7,
    }
    for step in pair.random.choices(list(weights), list(weights.values()), k=STEPS):
        step(pair)
