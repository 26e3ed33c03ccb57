"""Detects edits of the user's functions in a materialized table's step, by a hash of their code."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.basics.fingerprints import legacy
from aegis_cluster.basics.fingerprints.walker import FingerprintScope, fingerprint, is_comparable
from aegis_cluster.stream.aggregates import Aggregator

if TYPE_CHECKING:
    from aegis_cluster.stream.tables.specs import TableSpec


def digest_of(spec: TableSpec) -> str:
    # The hash also covers closures, and the application's code that the functions name.
    return fingerprint(_functions(spec), FingerprintScope.APPLICATION, holders=(Aggregator,))


def is_edited(spec: TableSpec, stored: str) -> bool:
    """Whether a stored digest is known to be of other functions. One from another version of Python
    or from a later release says nothing."""
    # `legacy` is the hash that earlier releases have stored.
    if stored.startswith(legacy.TABLE_VERSION):
        return stored != legacy.table_digest(_functions(spec), Aggregator)
    return is_comparable(stored) and stored != digest_of(spec)


def _functions(spec: TableSpec) -> tuple[object, ...]:
    # `route` computes a row's foreign key or group key, and `transforms` are its filters and maps.
    inputs = ((given.route, given.transforms) for given in spec.inputs)
    return (*inputs, getattr(spec, "function", None), getattr(spec, "aggregate", None))
