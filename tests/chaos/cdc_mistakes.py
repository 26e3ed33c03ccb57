"""Mistakes to plant in the connectors. With each, a feed differs from its tables without a word."""

from __future__ import annotations

from aegis_cluster.cdc.mysql import binlog, schema, statements
from aegis_cluster.cdc.mysql.tokens import Name
from aegis_cluster.cdc.postgres.stamps import CatalogFingerprint


def a_commit_in_one_phase_waits_for_a_second(monkeypatch):
    monkeypatch.setattr(binlog, "is_one_phase", lambda event: False)


def foreign_keys_are_not_followed(monkeypatch):
    monkeypatch.setattr(schema, "links_of", lambda *_: (set(), set()))


def only_statements_that_begin_plainly_are_read(monkeypatch):
    meaning = statements.meaning

    def of_plain_ones(sql, *context):
        return meaning(sql, *context) if sql[:1].isalpha() else statements.StatementEffect()

    monkeypatch.setattr(statements, "meaning", of_plain_ones)


def an_exchanged_partition_leaves_the_other_table_alone(monkeypatch):
    monkeypatch.setattr(statements, "second_table", lambda clause: Name("", ""))


def a_table_that_is_published_now_has_always_been(monkeypatch):
    monkeypatch.setattr(CatalogFingerprint, "gap", lambda *_: None)
