"""The records of the registry's topic.

They have the form of those in Confluent's `_schemas`, so other tools can read the topic: a JSON key
that names a version of a subject or a setting, and its present state as the value.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from aegis_cluster.basics.text.json_text import read_json, write_json
from aegis_cluster.schemas.model import AVRO, ID_MAX, Reference, Schema, Version


class Record(NamedTuple):
    """A record to store.

    value: None deletes the key.
    """

    key: str
    value: str | None


def version_record(version: Version) -> Record:
    """The record that stores a version."""
    schema = version.schema
    value: dict[str, Any] = {
        "subject": version.subject,
        "version": version.number,
        "id": version.id,
    }
    if schema.metadata:
        value["metadata"] = read_json(schema.metadata)
    if schema.rules:
        value["ruleSet"] = read_json(schema.rules)
    if schema.kind != AVRO:
        value["schemaType"] = schema.kind
    if schema.references:
        value["references"] = references_to_json(schema.references)
    value |= {"schema": schema.text, "deleted": version.is_deleted}
    return Record(_version_key(version), write_json(value))


def version_in(value: dict[str, Any]) -> Version:
    """The version in the value of a record. Raises `KeyError`, `TypeError` or `ValueError`."""
    subject = value["subject"]
    text = value["schema"]
    kind = value.get("schemaType") or AVRO
    if not all(isinstance(value, str) for value in (subject, text, kind)):
        raise TypeError("subject, schema and schemaType are strings")
    schema = Schema(
        text,
        kind,
        references_from_json(value.get("references")),
        attached(value.get("metadata")),
        attached(value.get("ruleSet")),
    )
    number = counted(value["version"])
    schema_id = counted(value["id"])
    return Version(subject, number, schema_id, schema, bool(value.get("deleted")))


def counted(value: Any) -> int:
    """An id, or the number of a version. Raises `ValueError`."""
    if type(value) is not int or not 1 <= value <= ID_MAX:
        raise ValueError(f"ids and versions are numbers from 1 to {ID_MAX}")
    return value


def removal(version: Version) -> Record:
    """The record that removes a version for good."""
    return Record(_version_key(version), None)


def last_id_record(last_id: int, forgotten: int) -> Record:
    """The record that precedes removals. It has the highest id ever given, and the id up to which
    records may have been lost. Release 0.2 compacts the topic, and would lose the highest id
    otherwise.
    """
    value = {"id": last_id, "forgotten": forgotten}
    return Record(write_json({"keytype": "LAST_ID", "magic": 0}), write_json(value))


def setting_record(name: str, subject: str, value: dict[str, Any] | None) -> Record:
    """The record that stores a setting, or removes it."""
    key = write_json({"keytype": name, "subject": subject or None, "magic": 0})
    stored = None if value is None else write_json({"subject": subject or None, **value})
    return Record(key, stored)


def references_to_json(references: tuple[Reference, ...]) -> list[dict[str, Any]]:
    return [
        {"name": ref.name, "subject": ref.subject, "version": ref.version} for ref in references
    ]


def references_from_json(values: Any) -> tuple[Reference, ...]:
    """Decode references. Raises `KeyError`, `TypeError` or `ValueError`."""
    return tuple(
        Reference(
            str(reference["name"]),
            str(reference["subject"]),
            -1 if reference["version"] == "latest" else int(reference["version"]),
        )
        for reference in values or ()
    )


def attached(value: Any) -> str:
    """The text in which JSON that is attached to a schema is kept."""
    return "" if value is None else write_json(value, is_sorted=True)


def _version_key(version: Version) -> str:
    key = {"keytype": "SCHEMA", "subject": version.subject, "version": version.number, "magic": 1}
    return write_json(key)
