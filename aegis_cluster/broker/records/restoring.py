"""Appends the batches of a topic that is restored from a backup; see `wire.restored_batches`.

The rule it protects: a batch is stored at its old offset or not at all, and so never twice.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.basics.topic_roles import role_by_name
from aegis_cluster.errors import InvalidBatch, InvalidTopic
from aegis_cluster.wire.batch import check_client_batch
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.messages.records import RestoreBatches, RestoredTo
from aegis_cluster.wire.restored_batches import (
    BATCHES_MAX,
    RESTORE_PRODUCER_ID,
    RESTORE_TOKEN,
    SEQUENCES,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.clients import Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.wire.layout import BatchHeader


def register(env: Environment, clients: Clients) -> None:
    env.registry.register(handlers={RestoreBatches: partial(restore_batches, env, clients)})


def restore_batches(
    env: Environment, clients: Clients, exchange: Exchange, request: RestoreBatches
) -> None:
    """Append the batches that the partition lacks, and reply [end] once they are committed."""
    size = sum(map(len, exchange.parts))
    clients.take(exchange.client, size)
    exchange.on_answer(partial(clients.give_back, exchange.client, size))
    partition = env.leader(request.log)
    settings = env.settings_of(request.log)
    is_plain = not (partition.is_internal or settings.holds_events or settings.kind == FEED_KIND)
    role = role_by_name(partition.name.topic)
    if not is_plain or role.forbids_removal or not role.is_writable:
        raise InvalidTopic(f"Only a topic of messages can be restored, and not {partition.name}.")
    topic = env.topic_of(request.log)
    if topic is None or not topic.token.startswith(RESTORE_TOKEN):
        raise InvalidTopic(f"Cannot restore into {partition.name}: no restore has created it.")
    if len(exchange.parts) > BATCHES_MAX:
        raise InvalidBatch(f"Cannot restore more than {BATCHES_MAX} batches in one request.")
    batches = list(map(bytes, exchange.parts))
    headers = list(map(_checked, batches))
    partition.step()  # the log's end then includes all that was proposed
    end = int(partition.log.end_offset)
    restored = _restored_to(partition)
    for batch, header in zip(batches, headers, strict=True):
        decision = partition.state.producers.decide(header)
        if header.base_offset < restored or decision.known or decision.error is not None:
            continue  # it is stored already, or the one before it is missing
        if header.base_offset != end:
            raise InvalidTopic(
                f"Somebody has published to {partition.name} before it was restored, so the other"
                " records cannot get their offsets. Delete the topic, and restore it again."
            )
        partition.append(batch, header)
        end += header.last_offset_delta + 1
    _, index = partition.state.producers.epoch_of(RESTORE_PRODUCER_ID)
    partition.on_commit(
        index, lambda: exchange.reply(RestoredTo(end=_restored_to(partition))), exchange.refuse
    )


def _checked(batch: bytes) -> BatchHeader:
    header = check_client_batch(batch, was_stored=True)
    producer = (header.producer_id, header.producer_epoch, header.base_sequence)
    if producer != (RESTORE_PRODUCER_ID, 0, header.base_offset % SEQUENCES):
        raise InvalidBatch("Cannot restore a batch whose sequence number differs from its offset.")
    return header


def _restored_to(partition: Partition) -> int:
    """Return the offset after the last restored batch that is committed."""
    state = partition.state.producers.committed(RESTORE_PRODUCER_ID)
    if state is None or not state.batches:
        return 0
    last = state.batches[-1]
    return last.offset + (last.last - last.first) % SEQUENCES + 1
