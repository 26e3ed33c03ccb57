"""The part of the schema registry that one user may see.

The rule it protects: nothing reveals a subject that the user may not see: no list, id, reference
or reason. A schema is only shown with all its references, because a part would be another schema.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from aegis_cluster.schemas import decisions
from aegis_cluster.schemas.model import RegistryError
from aegis_cluster.security.acl.model import Kind, Mode, Operation, Permission

if TYPE_CHECKING:
    from aegis_cluster.http.access import RequestAccess
    from aegis_cluster.schemas.decisions import SubmittedSchema
    from aegis_cluster.schemas.jobs import RunSchemaJobs
    from aegis_cluster.schemas.model import Schema, Version
    from aegis_cluster.schemas.registry import Registry

type Examine[T] = Callable[[Registry, RunSchemaJobs, str, SubmittedSchema], T]

QUOTING: Final = (409, 42201)
"""The errors whose messages may quote other schemas."""
IMPORT: Final = Permission(Operation.ALTER_CONFIGS, Kind.CLUSTER)
"""All subjects share the ids, so whoever chooses one can use up those of all others."""
WITHHELD: Final = "The reasons are about a subject that this user may not read."


class Visibility:
    """The subjects as the user of one request may see them."""

    def __init__(self, visit: RequestAccess) -> None:
        self._visit = visit
        self._has_rules = visit.authorizer.acls().mode is not Mode.OFF

    def sees(self, subject: str) -> bool:
        return self._visit.permits(Operation.DESCRIBE, Kind.SUBJECT, subject)

    def reads(self, subject: str) -> bool:
        return self._visit.permits(Operation.READ, Kind.SUBJECT, subject)

    def lists(self, version: Version) -> bool:
        """Whether a list of schemas has this one."""
        references = version.schema.references
        return self.reads(version.subject) and all(self.reads(ref.subject) for ref in references)

    def reads_whole(self, registry: Registry, schema_id: int, subject: str) -> bool:
        """Whether messages may be decoded by this schema, which shows all that it refers to."""
        return any(
            all(map(self.reads, (version.subject, *_used_by(registry, [version.schema]))))
            for version in registry.users_of(schema_id, subject)
        )

    def schema(self, registry: Registry, schema_id: int, subject: str) -> Schema:
        """A schema of a subject that the user may read. Raises `RegistryError` for another, as if
        there were none."""
        needs = [_reading(version.subject) for version in registry.users_of(schema_id, subject)]
        if needs and not self._visit.allows(*needs):
            raise decisions.no_schema(schema_id)
        return decisions.schema_of(registry, schema_id, subject)

    def require_references(self, schema: Schema) -> None:
        """Check the permissions on references before a stored schema is shown. Raises
        `Forbidden`."""
        self._require_unnamed(reference.subject for reference in schema.references)

    def checking_references[T](self, examine: Examine[T]) -> Examine[T]:
        """A function of `decisions` about a client's schema, which raises `Forbidden` unless the
        user may read all that this refers to."""

        def guarded(
            registry: Registry, ask: RunSchemaJobs, subject: str, posted: SubmittedSchema
        ) -> T:
            for name in dict.fromkeys(ref.subject for ref in posted.schema.references):
                self._visit.require(_reading(name))
            self._require_unnamed(_used_by(registry, [registry.pinned(posted.schema)]))
            try:
                return examine(registry, ask, subject, posted)
            except RegistryError as error:
                if error.code in QUOTING and not self.may_hear_reasons(registry, subject):
                    raise RegistryError(error.code, f"The schema is rejected. {WITHHELD}") from None
                raise

        def in_context(
            registry: Registry, ask: RunSchemaJobs, subject: str, posted: SubmittedSchema
        ) -> T:
            posted = replace(posted, schema=registry.in_context(posted.schema, subject))
            return (guarded if self._has_rules else examine)(registry, ask, subject, posted)

        return in_context

    def may_hear_reasons(self, registry: Registry, subject: str) -> bool:
        """Reasons quote the versions of the subject, and what these refer to."""
        schemas = [version.schema for version in registry.versions(subject).values()]
        return not self._has_rules or all(map(self.reads, _used_by(registry, schemas)))

    def _require_unnamed(self, subjects: Iterable[str]) -> None:
        for subject in subjects:
            if not self._visit.allows(need := _reading(subject)):
                raise self._visit.authorizer.forbidden(
                    self._visit.caller, need, is_named=self.sees(subject)
                )


def _reading(subject: str) -> Permission:
    return Permission(Operation.READ, Kind.SUBJECT, subject)


def _used_by(registry: Registry, schemas: list[Schema]) -> Iterator[str]:
    """The subjects that these schemas refer to, also through others."""
    ahead = list(schemas)
    seen = set()
    while ahead:
        for reference in ahead.pop().references:
            if (key := (reference.subject, reference.version)) not in seen:
                seen.add(key)
                yield reference.subject
                if version := registry.version(*key):
                    ahead.append(version.schema)
