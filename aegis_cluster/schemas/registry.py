"""The state of the registry, computed from all records that its topic ever had.

The idea: anybody can write to the topic, for example to copy that of another registry. So each
record is checked against those before it, and every HTTP gateway ignores the same
ones.

The rule it protects: an id keeps its first meaning, which is its schema and the schemas that this
refers to. It keeps it also after it was removed for good. Each context (a namespace of subjects)
has its own meanings, but only imports make use of that: a new id is new in all of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from typing import Any, Final

from aegis_cluster.basics.text.json_text import read_json
from aegis_cluster.schemas.model import LEVELS, MODES, Reference, Schema, Version, context_of
from aegis_cluster.schemas.records import counted, version_in

GLOBAL: Final = ""
"""Stands for all subjects that have no setting of their own."""
_VALUES: Final = {"CONFIG": ("compatibilityLevel", tuple(LEVELS)), "MODE": ("mode", MODES)}
_MALFORMED: Final = (ValueError, KeyError, TypeError, AttributeError, OverflowError)

VersionKey = tuple[str, int]
"""A subject and the number of a version."""


class Registry:
    """All subjects with their versions, and the settings."""

    def __init__(self) -> None:
        self.last_id = 0
        """The highest id that was ever given."""
        self.forgotten = 0
        """Ids up to this one may have stood for schemas whose records release 0.2 has removed."""
        self._subjects: dict[str, dict[int, Version]] = {}
        self._users: dict[int, dict[VersionKey, Version]] = {}
        """The versions of each id."""
        self._ids: dict[Schema, int] = {}
        self._referrers: dict[str, dict[int, set[VersionKey]]] = {}
        """By subject and number, the versions whose schemas use that one."""
        self._erased: dict[tuple[str, int], bytes] = {}
        """The meanings of the ids that were removed for good, by context and id."""
        self._contexts_with_erased: set[str] = set()
        self._unknown_before: set[VersionKey] = set()
        """The versions that release 0.3 has ignored, because another context had their ids."""
        self._settings: dict[tuple[str, str], dict[str, Any]] = {}
        self._is_earlier_removal = False
        """Whether the present records are removals by release 0.2. It did not keep the rule, but
        has acknowledged what it wrote afterwards."""

    def count_schemas(self) -> int:
        return len(self._users)

    # ---- reading

    def subjects(self, *, deleted: bool = False) -> list[str]:
        """The names of all subjects that have a version.

        deleted: also those that are deleted.
        """
        return sorted(name for name in self._subjects if self.versions(name, deleted=deleted))

    def versions(self, subject: str, *, deleted: bool = False) -> dict[int, Version]:
        """The versions of a subject in order.

        deleted: also those that are deleted.
        """
        numbered = sorted(self._subjects.get(subject, {}).items())
        return {number: kept for number, kept in numbered if deleted or not kept.is_deleted}

    def version(self, subject: str, number: int) -> Version | None:
        """A version, also a deleted one."""
        return self._subjects.get(subject, {}).get(number)

    def next_number(self, subject: str) -> int:
        """The number of a new version. No schema refers to it yet."""
        return 1 + max([0, *self._subjects.get(subject, ()), *self._referrers.get(subject, ())])

    def contexts(self) -> list[str]:
        return sorted({"", *map(context_of, self._subjects)})

    def qualified(self, subject: str) -> str:
        """The subject itself, unless only one other context has its name."""
        names = [
            context + subject for context in self.contexts() if self.versions(context + subject)
        ]
        return names[0] if len(names) == 1 else subject

    def users_of(self, schema_id: int, subject: str = "") -> list[Version]:
        """The versions with this id, also deleted ones, which all have one schema.

        If contexts differ about it, that of the subject counts; then those with a subject of this
        name; then the default one. There are none if that does not decide.
        """
        users = [user for _, user in sorted(self._users.get(schema_id, {}).items())]
        if context := context_of(subject):
            chosen = [
                user for user in users if user.context in (context, context.replace(":.:", ""))
            ]
        else:
            chosen = (
                [user for user in users if user.subject == subject]
                or [user for user in users if user.subject == user.context + subject]
                or [user for user in users if not user.context]
                or [user for user in users if not self._was_another("", user)]
            )
        schemas = {user.schema for user in chosen}
        return [user for user in users if {user.schema} == schemas]

    def has_had(self, schema_id: int) -> bool:
        """Whether an id has a meaning, or had one that was removed for good."""
        return schema_id in self._users or any(
            (context, schema_id) in self._erased for context in self._contexts_with_erased
        )

    def id_of(self, schema: Schema) -> int | None:
        return self._ids.get(schema)

    def references_to(self, subject: str, number: int, *, deleted: bool = False) -> list[Version]:
        """The versions whose schemas use this one.

        deleted: also those that are deleted.
        """
        referrers = sorted(self._referrers.get(subject, {}).get(number, ()))
        versions = (self._subjects[name][at] for name, at in referrers)
        return [version for version in versions if deleted or not version.is_deleted]

    def pinned(self, schema: Schema) -> Schema:
        """The schema with a number for each reference to the latest version of a subject."""

        def pin(reference: Reference) -> Reference:
            is_latest = reference.version == -1
            return (
                replace(reference, version=max(self.versions(reference.subject) or [0]))
                if is_latest
                else reference
            )

        return replace(schema, references=tuple(map(pin, schema.references)))

    def in_context(self, schema: Schema, subject: str) -> Schema:
        """The schema for this subject, with references to its own context where that has them."""

        def qualify(reference: Reference) -> Reference:
            name = context_of(subject) + reference.subject
            return replace(reference, subject=name) if name in self._subjects else reference

        return replace(schema, references=tuple(map(qualify, schema.references)))

    def setting(self, name: str, subject: str) -> dict[str, Any] | None:
        """A setting ("CONFIG" or "MODE") of exactly this subject, or of `GLOBAL`."""
        return self._settings.get((name, subject))

    def having(self, name: str) -> list[str]:
        """The subjects with a setting of their own, even without versions; also `GLOBAL` and
        contexts."""
        return sorted(subject for kind, subject in self._settings if kind == name)

    # ---- the rule

    def conflict(self, new: Version) -> str | None:
        """Why this version would give something a second meaning; None if it would not."""
        old = self.version(new.subject, new.number)
        if old is not None and (old.id, old.schema) != (new.id, new.schema):
            return f"Version {new.number} of {new.subject!r} has another schema or id."
        users = self._users.get(new.id, {}).values()
        if user := next((user for user in users if user.context == new.context), None):
            if user.schema != new.schema:
                return f"The id {new.id} already stands for another schema."
        elif self._was_another(new.context, new):
            return f"The id {new.id} has stood for another schema, and messages may still have it."
        if old is None and self._closes_a_circle(new):
            return f"Version {new.number} of {new.subject!r} would refer to itself."
        return None

    def _was_another(self, context: str, version: Version) -> bool:
        erased = self._erased.get((context, version.id))
        return erased is not None and erased != self._meaning(version.schema)

    def shares_id(self, version: Version) -> bool:
        """Whether its id has, or had, another meaning in some context."""
        users = self._users.get(version.id, {}).values()
        return any(user.schema != version.schema for user in users) or any(
            self._was_another(context, version) for context in self._contexts_with_erased
        )

    def may_be_forgotten(self, schema_id: int) -> bool:
        """Whether an id may have had a meaning that is not known any more."""
        return schema_id <= self.forgotten and not self.has_had(schema_id)

    def _closes_a_circle(self, new: Version) -> bool:
        needing = {(new.subject, new.number)}
        ahead = list(needing)
        for subject, number in ahead:
            more = self._referrers.get(subject, {}).get(number, set()) - needing
            needing |= more
            ahead += more
        return any((ref.subject, ref.version) in needing for ref in new.schema.references)

    def _meaning(self, schema: Schema) -> bytes:
        used = [self.version(ref.subject, ref.version) for ref in schema.references]
        ids = [version and version.id for version in used]
        return sha256(repr((schema, ids)).encode()).digest()

    # ---- applying records

    def apply(self, key: bytes | None, value: bytes | None) -> str | None:
        """Apply a record. Returns the reason if it is ignored."""
        try:
            return self._apply(read_json(key or b""), None if value is None else read_json(value))
        except _MALFORMED as error:
            return f"It is malformed: {error!r:.200}."

    def forget_up_to(self, schema_id: int) -> None:
        """Never give these ids, because records with them may be lost."""
        self.last_id = max(self.last_id, schema_id)
        self.forgotten = max(self.forgotten, schema_id)

    def pass_over(self, value: bytes | None) -> None:
        """Only keep the id in a record from being given again."""
        with suppress(*_MALFORMED):
            self.forget_up_to(counted(read_json(value or b"")["id"]))

    def _apply(self, key: Mapping[str, Any], value: dict[str, Any] | None) -> str | None:
        if value is not None:
            self._is_earlier_removal = False
        match key["keytype"]:
            case "SCHEMA" if value is None:
                return self._remove(key["subject"], key["version"])
            case "SCHEMA" if value is not None:
                new = version_in(value)
                if (new.subject, new.number) != (key["subject"], key["version"]):
                    return "Its key names another version than its value."
                return self._add(self._resolved(new))
            case "CONFIG" | "MODE" as name:
                return self._set(name, key.get("subject") or GLOBAL, value)
            case "DELETE_SUBJECT" if value is not None:  # only Confluent's registry writes these
                for number, version in self.versions(key["subject"]).items():
                    if number <= value["version"]:
                        self._add(replace(version, is_deleted=True))
            case "LAST_ID" if value is not None:
                self.last_id = max(self.last_id, counted(value["id"]))
                self.forget_up_to(min(int(value.get("forgotten", value["id"])), self.last_id))
                self._is_earlier_removal = "forgotten" not in value
            case other if other != "NOOP" and value is not None:
                return f"Its kind {other!r:.40} is not known."
        return None

    def _set(self, name: str, subject: str, value: dict[str, Any] | None) -> str | None:
        field, allowed = _VALUES[name]
        if value is None:
            self._settings.pop((name, subject), None)
        elif value.get(field) in allowed:
            self._settings[name, subject] = value
        else:
            return f"Its {field} is none of {', '.join(allowed)}."
        return None

    def _resolved(self, new: Version) -> Version:
        """A known version keeps its references, whatever its context has got since."""
        old = self.version(new.subject, new.number)
        if old is not None and old.schema == new.schema:
            return new
        return replace(new, schema=self.pinned(self.in_context(new.schema, new.subject)))

    def _free_number(self, new: Version) -> None:
        """Release 0.3 may have given the number of a version that it ignored to another one, and
        has acknowledged that. So that one counts."""
        key = new.subject, new.number
        old = self.version(*key)
        if key in self._unknown_before and old and old.id != new.id and not self.shares_id(new):
            self._forget(old)

    def _add(self, version: Version) -> str | None:
        self._free_number(version)
        if conflict := self.conflict(version):
            return conflict
        key = version.subject, version.number
        if self.version(*key) is None and self.shares_id(version):
            self._unknown_before.add(key)
        self._subjects.setdefault(version.subject, {})[version.number] = version
        self._users.setdefault(version.id, {})[key] = version
        self._ids.setdefault(version.schema, version.id)
        for reference in version.schema.references:
            by_version = self._referrers.setdefault(reference.subject, {})
            by_version.setdefault(reference.version, set()).add(key)
        self.last_id = max(self.last_id, version.id)
        return None

    def _remove(self, subject: str, number: int) -> str | None:
        old = self.version(subject, number)
        key = (subject, number)
        if old is None:
            return None
        if not self._is_earlier_removal:
            if not old.is_deleted or self.references_to(*key, deleted=True):
                return f"Version {number} of {subject!r} is in use, and cannot be removed."
            self._erased[old.context, old.id] = self._meaning(old.schema)
            self._contexts_with_erased.add(old.context)
        self._forget(old)
        return None

    def _forget(self, old: Version) -> None:
        key = old.subject, old.number
        self._unknown_before.discard(key)
        _drop(self._subjects, *key)
        _drop(self._users, old.id, key)
        is_used = any(user.schema == old.schema for user in self._users.get(old.id, {}).values())
        if not is_used and self._ids.get(old.schema) == old.id:
            del self._ids[old.schema]
        for name, at in {(ref.subject, ref.version) for ref in old.schema.references}:
            self._referrers[name][at].remove(key)
            if not self._referrers[name][at]:
                _drop(self._referrers, name, at)


def _drop(nested: dict[Any, dict[Any, Any]], outer: Any, inner: Any) -> None:
    del nested[outer][inner]
    if not nested[outer]:
        del nested[outer]
