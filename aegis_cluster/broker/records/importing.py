"""Appends the batches of a topic that is being imported from Kafka, at their own offsets.

The rule it protects: a batch is stored only if it begins at the end of the log. So that end is the
import's only position, and no retry or second importer can store a record twice.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.broker.replica.expiry import bytes_from
from aegis_cluster.broker.replica.import_end import import_end_payload
from aegis_cluster.errors import Corruption, InvalidBatch, InvalidTopic
from aegis_cluster.ids import RecordOffset
from aegis_cluster.wire.batch import check_client_batch
from aegis_cluster.wire.messages.records import ImportBatches, ImportedTo
from aegis_cluster.wire.restored_batches import BATCHES_MAX

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.clients import Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.wire.descriptions import TopicSettings
    from aegis_cluster.wire.layout import BatchHeader


def register(env: Environment, clients: Clients) -> None:
    env.registry.register(handlers={ImportBatches: partial(import_batches, env, clients)})


def check_not_importing(settings: TopicSettings) -> None:
    if settings.is_importing:
        raise InvalidTopic(
            "This topic is being imported from Kafka. Write to Kafka until `aegis kafka cutover`."
        )


def import_batches(
    env: Environment, clients: Clients, exchange: Exchange, request: ImportBatches
) -> None:
    """Append the batches that continue the log, and reply once all of the log is committed."""
    size = sum(map(len, exchange.parts))
    clients.take(exchange.client, size)
    exchange.on_answer(partial(clients.give_back, exchange.client, size))
    partition = env.leader(request.log)
    if not env.settings_of(request.log).is_importing:
        raise InvalidTopic(f"Cannot import into {partition.name}: its topic is not being imported.")
    if len(exchange.parts) > BATCHES_MAX:
        raise InvalidBatch(f"Cannot import more than {BATCHES_MAX} batches in one request.")
    batches = list(map(bytes, exchange.parts))
    headers = list(map(_checked, batches))
    _follow_start(partition, request.log_start)
    end = int(partition.log.end_offset)
    for batch, header in zip(batches, headers, strict=True):
        if continues(header, end):
            _keep_if_undated(partition, header)
            partition.append(batch, header)
            end += header.last_offset_delta + 1
    if request.read_to is not None:
        partition.append_state_entry(import_end_payload(min(request.read_to, end)))
    partition.step()

    def committed() -> None:
        start = partition.log_start_offset
        try:
            size = 0 if batches else bytes_from(partition, start)
        except Corruption as error:
            exchange.refuse(partition.integrity.unreadable(error))
        else:
            exchange.reply(ImportedTo(log_start=start, end=end, size=size))

    partition.on_commit(partition.log.last_index, committed, exchange.refuse)


def continues(header: BatchHeader, end: int) -> bool:
    return header.base_offset == end


def _keep_if_undated(partition: Partition, header: BatchHeader) -> None:
    if header.count and header.max_timestamp < 0 and not partition.state.import_end.time_ms:
        partition.append_state_entry(import_end_payload(header.base_offset))


def _follow_start(partition: Partition, wanted: int) -> None:
    partition.step()  # the log then includes all that was proposed
    start = RecordOffset(min(wanted, partition.high_watermark))
    if start > max([partition.log_start_offset, *(at for _, at in partition.log.log_starts)]):
        partition.set_log_start(start)
        partition.step()


def _checked(batch: bytes) -> BatchHeader:
    header = check_client_batch(batch, was_stored=True)
    if header.producer_id >= 0:
        raise InvalidBatch("Cannot import a batch that has a producer id.")
    return header
