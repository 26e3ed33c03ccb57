"""Mistakes in the gateway for Kafka's clients and in the schema registry.

Each is an edit of one function's source. One that no longer fits the code fails when it is planted.
"""

from __future__ import annotations
import __future__

import inspect
import textwrap

from aegis_cluster.broker.records import repeats
from aegis_cluster.broker.transactions import decisions as transaction_decisions
from aegis_cluster.broker.transactions.table import Transaction
from aegis_cluster.kafka import leaders
from aegis_cluster.kafka.groups import classic, consumer, host
from aegis_cluster.kafka.groups import offsets as group_offsets
from aegis_cluster.kafka.records import (
    batch_checks,
    fetch,
    offsets,
    plain_batches,
    produce,
    reading,
)
from aegis_cluster.kafka.transactions import first_batches, producers, steps
from aegis_cluster.schemas import decisions, registry, store
from tests.tiers import does_not_apply


def edit(patch, function, old, new):
    """Give a function the code that it has with this text replaced, wherever it is referred to."""
    if not inspect.isfunction(function):
        does_not_apply("compiled code cannot be edited")
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(old) == 1, f"{function.__qualname__} no longer has {old!r}, once"
    flags = __future__.annotations.compiler_flag
    module = compile(source.replace(old, new), inspect.getfile(function), "exec", flags)
    patch.setattr(function, "__code__", next(_codes_named(function.__code__.co_name, module)))


def _codes_named(name, code):
    """Annotations and type parameters have code too, and the latter contains the function's."""
    for inner in filter(inspect.iscode, code.co_consts):
        yield from [inner] if inner.co_name == name else _codes_named(name, inner)


# Reads


def a_fetch_leaves_out_a_batch_in_the_middle(patch):
    cut = "cursor.batches[:1] + cursor.batches[2:] if cursor.batches[2:] else cursor.batches"
    edit(patch, fetch._answers, "in cursor.batches:", f"in ({cut}):")


def a_fetch_goes_on_behind_a_batch_that_does_not_fit(patch):
    edit(patch, fetch._answers, "break", "continue")


def a_first_batch_has_to_fit_the_limit(patch):
    edit(patch, fetch._answers, "if sent and sent", "if sent")


def a_fetch_has_no_limit_over_all_partitions(patch):
    edit(patch, fetch._answers, "min(request.max_bytes, sent +", "(sent +")


def a_fetch_names_no_aborted_transactions(patch):
    edit(patch, fetch._answers, "in result.aborted)", "in ())")


def a_fetch_goes_beyond_its_list_of_aborted_transactions(patch):
    edit(patch, reading.batches_in, "end = result.aborted_to", "end = None")


def readers_of_committed_records_get_open_ones(patch):
    edit(
        patch,
        reading.ConsumerReads._new_sessions,
        "Isolation.COMMITTED if",
        "Isolation.UNCOMMITTED if",
    )


def a_record_of_exactly_the_time_is_not_found(patch):
    edit(patch, offsets.Search.at, "record.time_ms >= time_ms", "record.time_ms > time_ms")


def the_stable_end_is_the_high_watermark(patch):
    edit(patch, offsets._offset, "if stable else", "if False else")


# Writes


def a_refused_write_is_acknowledged(patch):
    edit(
        patch,
        produce.ProduceWriter._replied,
        "_fail_as_shard(write, item, item.header, result)",
        "pass",
    )


def a_write_loses_its_producer(patch):
    edit(
        patch,
        batch_checks._with_checked_header,
        "header.producer_id < 0 and",
        "not header.is_transactional and",
    )


def a_write_overtakes_those_that_wait(patch):
    edit(
        patch,
        produce.ProduceWriter.write,
        "self._waiting.append(write)",
        "self._waiting.insert(1, write)",
    )


def a_batch_overtakes_the_first_of_its_producer(patch):
    sending = first_batches.FirstBatches.sending
    edit(patch, sending, "return ahead if", "return None if")


def _let_each_write_wait_for_its_link(patch):
    """The link then often returns between two batches. By itself, this only costs time."""
    edit(patch, leaders.LeaderCache._await_link, "now() + ABSENT_S", "0.0")


def a_batch_that_meets_no_link_does_not_hold_back_the_next(patch):
    _let_each_write_wait_for_its_link(patch)
    edit(patch, produce.ProduceWriter._line_up, "len(item.given) < BATCH_HEADER_BYTES", "True")


def a_batch_behind_a_failed_one_is_told_of_a_gap(patch):
    _let_each_write_wait_for_its_link(patch)
    edit(patch, produce._fail_as_shard, "follows(header, item.ahead)", "False")


def a_plain_batch_overtakes_a_failed_one(patch):
    edit(patch, plain_batches.PlainBatches.admit, "return False", "return True")


def other_records_count_as_a_repeat(patch):
    edit(patch, repeats.is_same, "return all(", "return True or all(")


def writes_go_on_behind_one_that_has_ended_its_connection(patch):
    edit(patch, produce.ProduceWriter._send_waiting, "return  # it stays", "pass  # it stays")


def a_compacted_topic_takes_records_without_keys(patch):
    edit(patch, batch_checks._check_rules, "records.lacks_keys", "header.count == 1")


# Groups


def a_commit_is_not_stored(patch):
    edit(patch, group_offsets._commit, "in _parts(rows):", "in _parts(rows[1:] or rows):")


def a_committed_offset_is_one_too_far(patch):
    edit(
        patch,
        group_offsets._fetched,
        "partition, position.offset",
        "partition, position.offset + 1",
    )


def a_member_of_an_old_generation_counts(patch):
    edit(patch, classic.ClassicGroup._current, "generation == member", "generation <= member")


def a_rebalance_does_not_wait_for_the_members(patch):
    edit(patch, classic.ClassicGroup._complete_join, "if absent and (", "if False and (")


def a_heartbeat_does_not_keep_a_member(patch):
    edit(patch, classic.ClassicGroup.heartbeat, "self._heard(member, now_ms)", "pass")


def a_changed_member_is_not_stored(patch):
    edit(patch, host.GroupHost._change, " or stored[name][0] is not member", "")


def a_partition_is_given_before_it_is_given_up(patch):
    edit(patch, consumer.ConsumerGroup._advance, "wanted.difference(self._held)", "wanted")


def an_earlier_epoch_counts_for_partitions_that_were_given_up(patch):
    check = consumer.ConsumerGroup.check_commit
    edit(patch, check, " and frozenset().union(*held).issuperset(partitions)", "")


# Transactions


def an_aborted_commit_is_answered_as_done(patch):
    edit(patch, steps._end_latest, "outcome.committed and request", "request")


def the_commit_of_a_fenced_producer_is_answered_as_done(patch):
    edit(patch, steps.end_transaction, "error_code=_code_for(caller, error)", "")


def an_abort_commits(patch):
    edit(patch, steps._end_latest, "*identity, request.committed", "*identity, True")


def offsets_are_taken_for_a_group_that_never_joined_the_transaction(patch):
    edit(
        patch,
        steps.open_serial,
        "all(part.topic_partition != partition for part in state.parts)",
        "False",
    )


def a_group_never_joins_the_transaction(patch):
    edit(patch, steps.add_offsets, "await _join(cluster, request, [partition], deadline)", "pass")


def offsets_are_committed_outside_their_transaction(patch):
    edit(patch, group_offsets._admit, ", *txn or ()", "")


def pending_offsets_are_not_waited_for(patch):
    edit(patch, group_offsets._fetched, "position.is_pending and stable", "False")


def a_replaced_producer_takes_its_id_back(patch):
    edit(patch, producers._begin, "if request.producer_id >= 0:", "if False:")


def a_late_end_counts_for_the_next_transaction(patch):
    owner = "check_owner(name, txn, identity)"
    edit(patch, transaction_decisions.end_epoch, f"txn = {owner}", "identity = txn.identity")


def an_abort_of_nothing_lets_a_late_write_in(patch):
    follower = "*_after(identity, fresh_id)"
    kept = "*(identity if txn.phase is Phase.IDLE else _after(identity, fresh_id))"
    edit(patch, transaction_decisions.end_epoch, follower, kept)


def a_takeover_is_taken_for_the_result_of_an_end(patch):
    edit(patch, Transaction.has_just_given_up, "bool(self.serial)", "bool(self.outcomes)")


# The registry


def a_door_decides_before_it_is_the_owner(patch):
    edit(patch, store.SchemaStore._commit, "(await self.current(until()))", "(self._registry)")
    patch.setattr(store.SchemaStore, "_note_ignored", lambda *_: None)  # it would notice afterwards


def a_door_answers_from_what_it_has_read_before(patch):
    edit(
        patch,
        store.TopicFollower.catch_up,
        "not any(new.values())",
        "sum(map(len, new.values())) <= 2",
    )


def the_highest_id_is_forgotten_with_its_schema(patch):
    edit(patch, registry.Registry._remove, "self._erased[old.context, old.id] = ", "")


def the_number_of_a_deleted_version_is_given_again(patch):
    edit(patch, decisions.register, "registry.next_number(subject)", "max([0, *versions]) + 1")


def a_schema_gets_an_id_for_each_subject(patch):
    edit(patch, decisions.register, "registry.id_of(schema) or ", "")


def a_schema_is_compared_with_the_oldest_version(patch):
    edit(patch, decisions.incompatibilities, "else earlier[:1]", "else earlier[-1:]")


def a_version_in_use_is_deleted(patch):
    edit(patch, decisions._deletions, "_check_unused(registry, versions, permanent=permanent)", "")
