"""Reads the records of Confluent's registry, Karapace and Redpanda as each of these does."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from aegis_cluster.basics.text.json_text import read_json, write_json
from aegis_cluster.errors import SourceError
from aegis_cluster.schemas.model import ID_MAX, context_of
from aegis_cluster.schemas.records import version_record
from aegis_cluster.schemas.registry import Registry


def registry_of(records: Iterable[tuple[int, bytes | None, bytes | None]]) -> Registry:
    """Apply the offset, key and value of each record. Raises `SourceError`."""
    registry = Registry()
    for offset, key, data in records:
        value = data or None  # Karapace writes an empty value for a removal
        with suppress(ValueError, KeyError, TypeError, AttributeError):  # `apply` says why
            fields = read_json(key or b"")
            if value is None:
                _delete_before_removal(registry, fields)
            elif fields.get("seq") not in (None, offset):
                continue  # a broker of Redpanda has lost a race, and has written it again
            else:
                value = write_json(_completed(fields["keytype"], read_json(value))).encode()
        why = registry.apply(key, value)
        if why and value is not None and b'"SCHEMA"' in (key or b""):
            raise SourceError(f"Cannot copy the schema {key!r:.200}. {why}")
    return registry


def _delete_before_removal(registry: Registry, key: dict[str, Any]) -> None:
    """Compaction may have removed the record that deleted the version's subject."""
    if key["keytype"] == "SCHEMA" and (old := registry.version(key["subject"], key["version"])):
        deletion = version_record(replace(old, is_deleted=True))
        registry.apply(deletion.key.encode(), (deletion.value or "").encode())


def _completed(kind: str, value: dict[str, Any]) -> dict[str, Any]:
    if kind == "DELETE_SUBJECT":  # Redpanda names no version, and means all
        return {"version": ID_MAX} | value
    if kind == "SCHEMA":  # a plain subject is one of the schema's own context
        for reference in value.get("references") or ():
            if not context_of(reference["subject"]):
                reference["subject"] = context_of(value["subject"]) + reference["subject"]
    return value
