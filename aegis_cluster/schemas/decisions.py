"""Decides the changes and the answer for each request to the schema registry.

These functions are pure: they get the state and return the records to store. Two nodes never decide
on the same state (`store`), so an id is given once, and a schema gets one id.

They do not parse schemas themselves: `ask` takes a list of `SchemaJob`s (normalize, validate,
compare) and returns their answers. Subjects, contexts, modes and error codes are those of
Confluent's registry.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from graphlib import TopologicalSorter
from typing import TYPE_CHECKING, Any, Final, Literal

from aegis_cluster.basics.text.json_text import read_json
from aegis_cluster.schemas.comparison import REASONS_MAX
from aegis_cluster.schemas.jobs import SchemaJob, source_of
from aegis_cluster.schemas.model import (
    ID_MAX,
    LEVELS,
    MODES,
    PROTOBUF,
    InUse,
    InvalidSchema,
    RegistryError,
    Schema,
    Version,
    context_of,
)
from aegis_cluster.schemas.records import (
    Record,
    last_id_record,
    removal,
    setting_record,
    version_record,
)
from aegis_cluster.schemas.registry import GLOBAL

if TYPE_CHECKING:
    from aegis_cluster.schemas.jobs import RunSchemaJobs
    from aegis_cluster.schemas.registry import Registry


LEVEL_DEFAULT: Final = "BACKWARD"
LATEST: Final = ("latest", "-1")


@dataclass(frozen=True, slots=True)
class RegistryDecision[T]:
    """An answer, which is only valid if the records are stored."""

    answer: T
    records: tuple[Record, ...] = ()


@dataclass(frozen=True, slots=True)
class SubmittedSchema:
    """A schema in a request.

    id, version: those that it had in another registry.
    """

    schema: Schema
    normalize: bool = False
    id: int | None = None
    version: int | None = None


# ---- finding


def version_of(registry: Registry, subject: str, wanted: str, *, deleted: bool = False) -> Version:
    """The version with this number, or the latest one. Raises `RegistryError`."""
    versions = known(registry, subject, deleted=deleted)
    number = max(versions) if wanted in LATEST else number_in(wanted)
    if not number:
        raise RegistryError(
            42202, f"{wanted[:40]!r} is not a version: give a number from 1 on or latest."
        )
    if number not in versions:
        raise RegistryError(40402, f"The subject {subject!r} has no version {wanted}.")
    return versions[number]


def number_in(text: str) -> int | None:
    """The number from 0 to `ID_MAX` in a text; None if it is anything else."""
    is_number = text.isdecimal() and len(text) <= len(str(ID_MAX)) and int(text) <= ID_MAX
    return int(text) if is_number else None


def latest_with(
    registry: Registry, subject: str, properties: dict[str, str], *, deleted: bool = False
) -> Version:
    """The newest version whose metadata has these properties. Raises `RegistryError`."""
    for version in reversed(known(registry, subject, deleted=deleted).values()):
        match read_json(version.schema.metadata or "null"):
            case {"properties": dict(have)} if properties.items() <= have.items():
                return version
    raise RegistryError(40403, f"The subject {subject!r} has no version with this metadata.")


def known(registry: Registry, subject: str, *, deleted: bool = False) -> dict[int, Version]:
    """The versions of a subject, at least one. Raises `RegistryError`."""
    versions = registry.versions(subject, deleted=deleted)
    if not versions:
        raise RegistryError(40401, f"There is no subject {subject!r}.")
    return versions


def schema_of(registry: Registry, schema_id: int, subject: str = "") -> Schema:
    """The schema with this id. Raises `RegistryError`."""
    users = registry.users_of(schema_id, subject)
    if not users:
        raise no_schema(schema_id)
    return users[0].schema


def no_schema(schema_id: int) -> RegistryError:
    return RegistryError(40403, f"There is no schema with the id {schema_id}.")


def find(
    registry: Registry,
    ask: RunSchemaJobs,
    subject: str,
    posted: SubmittedSchema,
    *,
    deleted: bool = False,
) -> Version:
    """The newest version of a subject with this schema. Raises `RegistryError`."""
    equal = _equal(registry, ask, known(registry, subject, deleted=deleted), posted)
    if equal is None:
        raise RegistryError(40403, f"The subject {subject!r} has no version with this schema.")
    return equal


def _as_stored(registry: Registry, ask: RunSchemaJobs, posted: SubmittedSchema) -> Schema:
    schema = registry.pinned(posted.schema)
    job = SchemaJob("normal" if posted.normalize else "text", (source_of(schema, registry),))
    return replace(schema, text=ask([job])[0].result()[0])


def _checked(registry: Registry, ask: RunSchemaJobs, posted: SubmittedSchema) -> Schema:
    """The schema as it is stored. Only one that has no id yet has to be without faults."""
    schema = _as_stored(registry, ask, posted)
    if posted.id is None and registry.id_of(schema) is None:
        job = SchemaJob("faults", (source_of(registry.pinned(posted.schema), registry),))
        if faults := ask([job])[0].result():
            raise InvalidSchema(faults[0])
    return schema


def _equal(
    registry: Registry, ask: RunSchemaJobs, versions: dict[int, Version], posted: SubmittedSchema
) -> Version | None:
    """The newest of these versions that has this schema."""
    given = registry.pinned(posted.schema)
    like = [
        old for old in reversed(versions.values()) if replace(old.schema, text=given.text) == given
    ]
    texts = [version.schema.text for version in like]
    text = given.text if given.text in texts else _as_stored(registry, ask, posted).text
    if text in texts:
        return like[texts.index(text)]
    if not like:
        return None
    source = source_of(given, registry)
    # Clients send Protobuf as text or as a descriptor, so its texts say little.
    about: Literal["normal", "text"] = (
        "normal" if posted.normalize or given.kind == PROTOBUF else "text"
    )
    # An imported schema has its old registry's spelling, which in Karapace has sorted keys.
    jobs = [SchemaJob(about, (source._replace(text=text),)) for text in texts]
    wanted, normal, *stored = ask(
        [SchemaJob(about, (source,)), SchemaJob("normal", (source,)), *jobs]
    )
    for version, answer in zip(like, stored, strict=True):
        if wanted.result() and answer in (wanted, normal):
            return version
    return None


# ---- registering


def register(
    registry: Registry, ask: RunSchemaJobs, subject: str, posted: SubmittedSchema
) -> RegistryDecision[Version]:
    """Add a schema to a subject, unless it is there. Raises `RegistryError`."""
    versions = registry.versions(subject)
    if posted.id is None and (equal := _equal(registry, ask, versions, posted)):
        return RegistryDecision(equal)
    schema = _checked(registry, ask, posted)
    _check_writable(registry, subject, is_import=posted.id is not None)
    if posted.id is not None:
        new = _imported(registry, subject, schema, posted)
        if registry.version(subject, new.number) == new:
            return RegistryDecision(new)
    else:
        level = level_of(registry, subject)
        problems = incompatibilities(registry, ask, schema, versions.values(), level)
        if problems:
            raise RegistryError(
                409,
                f"The schema is incompatible with an earlier one of the subject {subject!r}, whose"
                f" level is {level}: {' '.join(problems)}",
            )
        schema_id = registry.id_of(schema) or registry.last_id + 1
        new = Version(subject, registry.next_number(subject), schema_id, schema)
        if registry.shares_id(new):
            new = replace(new, id=registry.last_id + 1)
    if max(new.id, new.number) > ID_MAX:
        raise RegistryError(50001, "All ids, or all numbers of this subject's versions, are used.")
    return RegistryDecision(new, (version_record(new),))


def _imported(registry: Registry, subject: str, schema: Schema, posted: SubmittedSchema) -> Version:
    """A version with the id and number that it has in another registry."""
    assert posted.id is not None
    number = posted.version or registry.next_number(subject)
    if not 1 <= posted.id <= ID_MAX or not 1 <= number <= ID_MAX:
        raise RegistryError(42205, f"Ids and versions are numbers from 1 to {ID_MAX}.")
    for text in (posted.schema.text, schema.text):  # a copied record has the text as it was
        new = Version(subject, number, posted.id, replace(schema, text=text))
        if any(user.schema == new.schema for user in registry.users_of(new.id, subject)):
            break
    if conflict := registry.conflict(new):
        raise RegistryError(42205, conflict)
    # Release 0.2 may have removed the records of ids up to `forgotten`.
    if registry.may_be_forgotten(new.id):
        raise RegistryError(
            42205,
            f"The id {new.id} may have stood for a schema that was removed permanently. Ids above"
            f" {registry.forgotten} can be imported.",
        )
    is_gone = registry.version(subject, number) is None
    users = registry.references_to(subject, number, deleted=True) if is_gone else []
    if any(user.is_deleted for user in users):
        raise RegistryError(42205, f"A deleted schema refers to an earlier version {number}.")
    return new


def level_of(registry: Registry, subject: str) -> str:
    """The compatibility level that applies to a subject."""
    for name in (subject, context_of(subject), GLOBAL):
        if config := registry.setting("CONFIG", name):
            return str(config["compatibilityLevel"])
    return LEVEL_DEFAULT


def incompatibilities(
    registry: Registry, ask: RunSchemaJobs, schema: Schema, versions: Iterable[Version], level: str
) -> list[str]:
    """The problems of a new schema with the earlier versions to which the level compares it; none
    if it is compatible."""
    rule = LEVELS[level]
    if not rule.is_backward and not rule.is_forward:
        return []
    earlier = sorted(versions, key=lambda version: -version.number)
    new = source_of(schema, registry)
    problems = []
    asked = {}
    for old in earlier if rule.is_transitive else earlier[:1]:
        if old.schema.kind != schema.kind:
            problems.append(f"Version {old.number} is of type {old.schema.kind}.")
            continue
        source = source_of(old.schema, registry)
        if rule.is_backward:
            asked[f"It cannot read data of version {old.number}"] = new, source
        if rule.is_forward:
            asked[f"Version {old.number} cannot read its data"] = source, new
    answers = ask([SchemaJob("problems", pair) for pair in asked.values()])
    for what, answer in zip(asked, answers, strict=True):
        problems += [f"{what}: {reason}" for reason in answer.result()]
    return problems[:REASONS_MAX]


def compatibility(
    registry: Registry,
    ask: RunSchemaJobs,
    subject: str,
    posted: SubmittedSchema,
    versions: list[Version],
) -> list[str]:
    """The problems of a schema with these versions, at the subject's level; none if it could be
    registered."""
    schema = _checked(registry, ask, posted)
    return incompatibilities(registry, ask, schema, versions, level_of(registry, subject))


# ---- deleting


def delete_subject(
    registry: Registry, subject: str, *, permanent: bool
) -> RegistryDecision[list[int]]:
    """Delete a subject; permanent: remove a deleted one for good. Returns the numbers of its
    versions. Raises `RegistryError`."""
    every = known(registry, subject, deleted=True)
    alive = registry.versions(subject)
    if permanent and alive:
        raise RegistryError(
            40405, f"Delete the subject {subject!r} first, and then again with permanent=true."
        )
    if not permanent and not alive:
        raise RegistryError(
            40404, f"The subject {subject!r} is deleted; permanent=true removes it permanently."
        )
    _check_writable(registry, subject)
    chosen = every if permanent else alive
    records = _deletions(registry, list(chosen.values()), permanent=permanent)
    if permanent:
        records += [
            setting_record(name, subject, None)
            for name in ("CONFIG", "MODE")
            if registry.setting(name, subject) is not None
        ]
    return RegistryDecision(list(chosen), tuple(records))


def delete_version(
    registry: Registry, subject: str, wanted: str, *, permanent: bool
) -> RegistryDecision[int]:
    """Delete a version; permanent: remove a deleted one for good. Raises `RegistryError`."""
    version = version_of(registry, subject, wanted, deleted=permanent or wanted.isdecimal())
    if permanent and not version.is_deleted:
        raise RegistryError(
            40407,
            f"Delete version {version.number} of {subject!r} first, and then again with"
            " permanent=true.",
        )
    if not permanent and version.is_deleted:
        raise RegistryError(
            40406,
            f"Version {version.number} of {subject!r} is deleted; permanent=true removes it"
            " permanently.",
        )
    _check_writable(registry, subject)
    return RegistryDecision(
        version.number, tuple(_deletions(registry, [version], permanent=permanent))
    )


def _deletions(registry: Registry, versions: list[Version], *, permanent: bool) -> list[Record]:
    """The records that delete versions of one subject. Raises `RegistryError`."""
    _check_unused(registry, versions, permanent=permanent)
    if not permanent:
        return [version_record(replace(version, is_deleted=True)) for version in versions]
    users = {old: registry.references_to(old.subject, old.number, deleted=True) for old in versions}
    first = TopologicalSorter(users).static_order()  # no version is removed while it is in use
    return [last_id_record(registry.last_id, registry.forgotten), *map(removal, first)]


def _check_unused(registry: Registry, versions: list[Version], *, permanent: bool) -> None:
    """A deleted schema is still answered by its id, so what it refers to cannot go for good."""
    going = set(versions)
    for version in versions:
        users = registry.references_to(version.subject, version.number, deleted=permanent)
        if staying := [user for user in users if user not in going]:
            raise InUse(version, staying, permanent=permanent)


# ---- settings


def mode_of(registry: Registry, subject: str) -> str:
    """The mode that applies to a subject."""
    everywhere = registry.setting("MODE", GLOBAL) or {}
    in_context = registry.setting("MODE", context_of(subject))
    mode = registry.setting("MODE", subject) or in_context or everywhere
    if everywhere.get("mode") == "READONLY_OVERRIDE":
        mode = everywhere
    return str(mode.get("mode", MODES[0]))


def _check_writable(registry: Registry, subject: str, *, is_import: bool = False) -> None:
    mode = mode_of(registry, subject)
    if mode.startswith("READONLY"):
        raise RegistryError(42205, f"The subject {subject!r} is in mode {mode}.")
    if is_import and mode != "IMPORT":
        raise RegistryError(
            42205, f"Ids are only accepted in mode IMPORT; {subject!r} is in {mode}."
        )


def set_level(
    registry: Registry, subject: str, value: dict[str, Any]
) -> RegistryDecision[dict[str, Any]]:
    """Set the compatibility level of a subject, or of `GLOBAL`. Raises `RegistryError`."""
    names = "compatibility", "compatibilityLevel"  # clients send back what they have read
    level = str(value.get(names[0]) or value.get(names[1])).upper()
    if level not in LEVELS:
        raise RegistryError(42203, f"{level!r:.40} is no compatibility level: {', '.join(LEVELS)}.")
    unknown = sorted(key for key in value if key not in names and value[key])
    if unknown:
        raise RegistryError(422, f"The setting {unknown[0]!r} is not supported.")
    records = _changes(registry, "CONFIG", subject, {"compatibilityLevel": level})
    return RegistryDecision({"compatibility": level}, records)


def set_mode(
    registry: Registry, subject: str, mode: str, *, force: bool
) -> RegistryDecision[dict[str, Any]]:
    """Set the mode of a subject, or of `GLOBAL`. Raises `RegistryError`."""
    mode = mode.upper()
    if mode not in MODES:
        raise RegistryError(42204, f"{mode!r} is not a mode: {', '.join(MODES)}.")
    is_used = registry.versions(subject) if subject else registry.subjects()
    if mode == "IMPORT" and is_used and not force:
        raise RegistryError(42205, "There are schemas already; force=true sets the mode anyway.")
    return RegistryDecision({"mode": mode}, _changes(registry, "MODE", subject, {"mode": mode}))


def _changes(
    registry: Registry, name: str, subject: str, value: dict[str, Any]
) -> tuple[Record, ...]:
    """The topic keeps every record, and deployments set the same values again and again."""
    is_set = value.items() <= (registry.setting(name, subject) or {}).items()
    return () if is_set else (setting_record(name, subject, value),)


def remove_setting(registry: Registry, name: str, subject: str) -> RegistryDecision[dict[str, Any]]:
    """Remove a setting ("CONFIG" or "MODE"), and return it. Raises `RegistryError`."""
    if subject == GLOBAL and registry.setting(name, GLOBAL) is None:
        return RegistryDecision(
            {"compatibilityLevel": LEVEL_DEFAULT} if name == "CONFIG" else {"mode": MODES[0]}
        )
    value = setting(registry, name, subject)
    return RegistryDecision(value, (setting_record(name, subject, None),))


def setting(registry: Registry, name: str, subject: str) -> dict[str, Any]:
    """A setting of exactly this subject, without its name. Raises `RegistryError`."""
    stored = registry.setting(name, subject)
    if stored is None:
        code, what = (40408, "compatibility level") if name == "CONFIG" else (40409, "mode")
        raise RegistryError(code, f"The subject {subject!r} has no {what} of its own.")
    return {key: value for key, value in stored.items() if key != "subject"}
