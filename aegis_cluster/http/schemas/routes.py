"""The routes of the schema registry, as Confluent's clients use them.

The `SchemaJobRunner` parses and compares schemas in worker processes, and gives a function a
`RunSchemaJobs` callback for those results. `request_access` gives a request's user, and writes to
the audit log.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from starlette.responses import Response

from aegis_cluster.basics.text.json_text import read_json, write_json
from aegis_cluster.errors import AegisError
from aegis_cluster.http import parameters
from aegis_cluster.http.access import AccessLevel, DeclaredRoute, RoutePermission, request_access
from aegis_cluster.http.responses import Refusal, flag, json_body, json_response, path_parameter
from aegis_cluster.http.schemas.visibility import IMPORT, WITHHELD, Visibility
from aegis_cluster.schemas import decisions
from aegis_cluster.schemas.decisions import SubmittedSchema, number_in
from aegis_cluster.schemas.jobs import SchemaJob, source_of
from aegis_cluster.schemas.model import (
    AVRO,
    KINDS,
    PROTOBUF,
    InUse,
    RegistryError,
    Schema,
    Version,
    context_of,
)
from aegis_cluster.schemas.records import attached, references_from_json, references_to_json
from aegis_cluster.schemas.registry import GLOBAL
from aegis_cluster.schemas.store import SchemaStore
from aegis_cluster.security.acl.model import Kind, Operation

if TYPE_CHECKING:
    from starlette.requests import Request

    from aegis_cluster.client.session import Session
    from aegis_cluster.http.access import RouteRequirement
    from aegis_cluster.schemas.examiner import SchemaJobRunner
    from aegis_cluster.schemas.jobs import RunSchemaJobs
    from aegis_cluster.schemas.registry import Registry

T = TypeVar("T")
type Methods = Mapping[str, tuple[RouteRequirement, Callable[[Request], Awaitable[Any]]]]
"""The permissions that each method of a route needs, and its handler."""

MEDIA_TYPE: Final = "application/vnd.schemaregistry.v1+json"
ANSWER_S: Final = 15.0
"""Seconds after which a request fails if the cluster does not answer."""
KNOWN_S: Final = 0.5
"""The timeout for an id that the gateway knows, which it then answers from memory."""
SUBJECT_CHARS_MAX: Final = 1_000

_answer: Final = partial(json_response, media_type=MEDIA_TYPE)
_on_subject: Final = partial(RoutePermission, kind=Kind.SUBJECT, part="subject")
_READ, _WRITE, _DELETE = map(_on_subject, (Operation.READ, Operation.WRITE, Operation.DELETE))
_USER: Final = AccessLevel.TO_USERS
_PARAMETERS: Final = (
    "defaultToGlobal", "deleted", "deletedOnly", "deleted_only", "force", "format", "key",
    "latestOnly", "limit", "normalize", "offset", "permanent", "subject", "subjectPrefix", "value",
    "verbose",
)  # fmt: skip
"""The parameters of all routes together, because Confluent's clients send some where they have no
meaning."""


class SchemaRoutes:
    """The registry of one gateway, and its routes."""

    def __init__(self, session: Session, examiner: SchemaJobRunner) -> None:
        self._session = session
        self._store = SchemaStore(session)
        self._examiner = examiner

    def table_sizes(self) -> dict[str, int]:
        return {"schemas": self._store.known.count_schemas()}

    def routes(self) -> list[DeclaredRoute]:
        """Return each route with its methods."""
        version = "/subjects/{subject}/versions/{version}"
        check = (_WRITE, self._compatibility)
        table: dict[str, Methods] = {
            "/": {"GET": (_USER, self._nothing)},
            "/contexts": {"GET": (_USER, self._contexts)},
            "/schemas": {"GET": (_USER, self._schemas)},
            "/schemas/types": {"GET": (_USER, self._types)},
            "/schemas/ids/{id}": {"GET": (_USER, self._schema)},
            "/schemas/ids/{id}/schema": {"GET": (_USER, self._schema_text)},
            "/schemas/ids/{id}/subjects": {"GET": (_USER, self._subjects_of_schema)},
            "/schemas/ids/{id}/versions": {"GET": (_USER, self._versions_of_schema)},
            "/subjects": {"GET": (_USER, self._subjects)},
            "/subjects/{subject}": {
                "POST": (_READ, self._find),
                "DELETE": (_DELETE, self._delete_subject),
            },
            "/subjects/{subject}/metadata": {"GET": (_READ, self._latest_with_metadata)},
            "/subjects/{subject}/versions": {
                "GET": (_READ, self._versions),
                "POST": (_WRITE, self._register),
            },
            version: {"GET": (_READ, self._version), "DELETE": (_DELETE, self._delete_version)},
            f"{version}/schema": {"GET": (_READ, self._version_text)},
            f"{version}/referencedby": {"GET": (_READ, self._referenced_by)},
            "/compatibility/subjects/{subject}/versions": {"POST": check},
            f"/compatibility{version}": {"POST": check},
        }
        for name in ("config", "mode"):
            for suffix, right in (("", RoutePermission), ("/{subject}", _on_subject)):
                table[f"/{name}{suffix}"] = {
                    "GET": (right(Operation.DESCRIBE_CONFIGS), self._setting),
                    "PUT": (right(Operation.ALTER_CONFIGS), self._set),
                    "DELETE": (right(Operation.ALTER_CONFIGS), self._remove_setting),
                }
        return [
            DeclaredRoute(
                path,
                {name: (needs, partial(_respond, work)) for name, (needs, work) in methods.items()},
            )
            for path, methods in table.items()
        ]

    # ---- the state

    def _deadline(self) -> float:
        return self._session.cluster.deadline_in(ANSWER_S)

    async def _current(self) -> Registry:
        return await self._store.current(self._deadline())

    async def _examined(self, decide: Callable[[RunSchemaJobs], T]) -> T:
        """The result of a function that asks about the texts of schemas."""

        async def attempt(ask: RunSchemaJobs) -> T:
            return decide(ask)

        return await self._examiner.run(attempt)

    async def _change(
        self,
        request: Request,
        decide: Callable[..., decisions.RegistryDecision[Any]],
        *given: Any,
        **more: Any,
    ) -> Any:
        """Store what a function of `decisions` decides."""
        changes: list[str] = []

        def noted(registry: Registry) -> decisions.RegistryDecision[Any]:
            decided = decide(registry, *given, **more)
            changes[:] = [_detail(decided.answer, request)] if decided.records else []
            return decided

        try:
            answer = await self._store.change(noted, self._deadline())
        except InUse as error:
            raise RegistryError(error.code, error.naming(_visibility(request).sees)) from None
        except AegisError as error:
            for detail in changes:
                request_access(request).done(
                    f"{detail}; perhaps not stored: {type(error).__name__}"
                )
            raise
        for detail in changes:
            request_access(request).done(detail)
        return answer

    # ---- the whole registry

    async def _nothing(self, _: Request) -> dict[str, Any]:
        """Tools ask for this to see whether a registry is there."""
        return {}

    async def _contexts(self, request: Request) -> list[str]:
        """The name of the default one is a dot."""
        seen = filter(_visibility(request).sees, (await self._current()).subjects())
        return sorted({context_of(subject).strip(":") or "." for subject in ("", *seen)})

    async def _schemas(self, request: Request) -> list[dict[str, Any]]:
        registry = await self._current()
        deleted = flag(request, "deleted")
        first = -1 if flag(request, "latestOnly") else 0
        visibility = _visibility(request)
        versions = [
            version
            for subject in _with_prefix(registry.subjects(deleted=deleted), request)
            for version in list(registry.versions(subject, deleted=deleted).values())[first:]
            if visibility.lists(version)
        ]
        return [await self._described_version(version, registry, request) for version in versions]

    # ---- schemas by id

    async def _types(self, _: Request) -> list[str]:
        return list(KINDS)

    async def _schema(self, request: Request) -> dict[str, Any]:
        schema_id = _schema_id(request)
        registry = self._store.known
        if registry.users_of(schema_id, _hint(request)):
            with suppress(AegisError):  # readers of messages need no other node
                registry = await self._store.current(self._session.cluster.deadline_in(KNOWN_S))
        else:
            registry = await self._current()
        schema = _visibility(request).schema(registry, schema_id, _hint(request))
        return await self._described(schema, registry, request)

    async def _schema_text(self, request: Request) -> Any:
        return Response((await self._schema(request))["schema"], media_type=MEDIA_TYPE)

    async def _subjects_of_schema(self, request: Request) -> list[str]:
        return sorted({version.subject for version in await self._users(request)})

    async def _versions_of_schema(self, request: Request) -> list[dict[str, Any]]:
        return [
            {"subject": user.subject, "version": user.number} for user in await self._users(request)
        ]

    async def _users(self, request: Request) -> list[Version]:
        registry = await self._current()
        schema_id = _schema_id(request)
        visibility = _visibility(request)
        deleted = flag(request, "deleted")
        visibility.schema(registry, schema_id, _hint(request))
        users = (
            user
            for user in registry.users_of(schema_id, _hint(request))
            if visibility.sees(user.subject)
        )
        return [user for user in users if deleted or not user.is_deleted]

    # ---- subjects

    async def _subjects(self, request: Request) -> list[str]:
        registry = await self._current()
        only = _wants_only_deleted(request)
        subjects = registry.subjects(deleted=only or flag(request, "deleted"))
        return [
            name
            for name in filter(_visibility(request).sees, _with_prefix(subjects, request))
            if not (only and registry.versions(name))
        ]

    async def _versions(self, request: Request) -> list[int]:
        registry = await self._current()
        only = _wants_only_deleted(request)
        versions = decisions.known(
            registry, _subject(request), deleted=only or flag(request, "deleted")
        )
        return [number for number, version in versions.items() if version.is_deleted or not only]

    async def _latest_with_metadata(self, request: Request) -> dict[str, Any]:
        query = request.query_params
        registry = await self._current()
        if len(query.getlist("key")) != len(query.getlist("value")):
            raise Refusal(400, "Give one `value` for each `key`.")
        wanted = dict(zip(query.getlist("key"), query.getlist("value"), strict=True))
        deleted = flag(request, "deleted")
        version = decisions.latest_with(registry, _subject(request), wanted, deleted=deleted)
        return await self._described_version(version, registry, request)

    async def _version(self, request: Request) -> dict[str, Any]:
        registry = await self._current()
        wanted = path_parameter(request, "version")
        deleted = flag(request, "deleted")
        version = decisions.version_of(registry, _subject(request), wanted, deleted=deleted)
        return await self._described_version(version, registry, request)

    async def _version_text(self, request: Request) -> Any:
        return Response((await self._version(request))["schema"], media_type=MEDIA_TYPE)

    async def _referenced_by(self, request: Request) -> list[int]:
        registry = await self._current()
        version = decisions.version_of(
            registry, _subject(request), path_parameter(request, "version")
        )
        users = registry.references_to(version.subject, version.number)
        visibility = _visibility(request)
        return sorted({user.id for user in users if visibility.sees(user.subject)})

    async def _find(self, request: Request) -> dict[str, Any]:
        subject = _subject(request)
        posted = await _posted(request)
        registry = await self._current()
        deleted = flag(request, "deleted")
        find = _visibility(request).checking_references(partial(decisions.find, deleted=deleted))
        version = await self._examined(lambda ask: find(registry, ask, subject, posted))
        return await self._described_version(version, registry, request)

    async def _register(self, request: Request) -> dict[str, Any]:
        subject = _subject(request)
        posted = await _posted(request)
        if posted.id is not None:
            # Choosing an id needs a permission on the cluster, since all subjects share the ids.
            request_access(request).require(IMPORT)
        register = _visibility(request).checking_references(decisions.register)
        version = await self._examiner.run(
            lambda ask: self._change(request, register, ask, subject, posted)
        )
        # Clients keep a schema that stands here, also if they need it in another form.
        return {"id": version.id, "version": version.number}

    async def _delete_subject(self, request: Request) -> Any:
        permanent = flag(request, "permanent")
        return await self._change(
            request, decisions.delete_subject, _subject(request), permanent=permanent
        )

    async def _delete_version(self, request: Request) -> Any:
        wanted = path_parameter(request, "version")
        permanent = flag(request, "permanent")
        return await self._change(
            request, decisions.delete_version, _subject(request), wanted, permanent=permanent
        )

    # ---- compatibility and settings

    async def _compatibility(self, request: Request) -> dict[str, Any]:
        subject = _subject(request)
        posted = await _posted(request)
        registry = await self._current()
        versions = list(registry.versions(subject).values())
        if "version" in request.path_params:
            wanted = path_parameter(request, "version")
            if versions or wanted not in decisions.LATEST:  # any schema can be a subject's first
                versions = [decisions.version_of(registry, subject, wanted)]
        visibility = _visibility(request)
        compare = visibility.checking_references(
            partial(decisions.compatibility, versions=versions)
        )
        problems = await self._examined(lambda ask: compare(registry, ask, subject, posted))
        if problems and not visibility.may_hear_reasons(registry, subject):
            problems = [WITHHELD]
        answer: dict[str, Any] = {"is_compatible": not problems}
        return answer | {"messages": problems} if flag(request, "verbose") else answer

    async def _setting(self, request: Request) -> dict[str, Any]:
        registry = await self._current()
        name = _setting_name(request)
        subject = _scope(request)
        if subject != GLOBAL and not flag(request, "defaultToGlobal"):
            return decisions.setting(registry, name, subject)
        if name == "CONFIG":
            return {"compatibilityLevel": decisions.level_of(registry, subject)}
        return {"mode": decisions.mode_of(registry, subject)}

    async def _set(self, request: Request) -> Any:
        value = await json_body(request, _unreadable)
        subject = _scope(request)
        if _setting_name(request) == "CONFIG":
            return await self._change(request, decisions.set_level, subject, value)
        mode = str(value.get("mode"))
        force = flag(request, "force")
        return await self._change(request, decisions.set_mode, subject, mode, force=force)

    async def _remove_setting(self, request: Request) -> Any:
        return await self._change(
            request, decisions.remove_setting, _setting_name(request), _scope(request)
        )

    # ---- answers

    async def _described(
        self, schema: Schema, registry: Registry, request: Request
    ) -> dict[str, Any]:
        _visibility(request).require_references(schema)
        text = schema.text
        if request.query_params.get("format") == "serialized" and schema.kind == PROTOBUF:
            job = SchemaJob("serialized", (source_of(schema, registry),))
            (text,) = await self._examined(lambda ask: ask([job])[0].result())
        described: dict[str, Any] = {"schema": text}
        if schema.kind != AVRO:
            described["schemaType"] = schema.kind
        if schema.references:
            described["references"] = references_to_json(schema.references)
        for name, value in (("metadata", schema.metadata), ("ruleSet", schema.rules)):
            if value:
                described[name] = read_json(value)
        return described

    async def _described_version(
        self, version: Version, registry: Registry, request: Request
    ) -> dict[str, Any]:
        identity = {"subject": version.subject, "version": version.number, "id": version.id}
        return identity | await self._described(version.schema, registry, request)


def _visibility(request: Request) -> Visibility:
    return Visibility(request_access(request))


def _detail(answer: Any, request: Request) -> str:
    """Describe a change for the audit topic."""
    if isinstance(answer, Version):
        return f"version {answer.number} with the id {answer.id}"
    return f"{write_json(answer):.200}{' for good' * flag(request, 'permanent')}"


async def _respond(handler: Callable[[Request], Awaitable[Any]], request: Request) -> Response:
    parameters.check(request, _PARAMETERS, ("key", "value"))
    value = await handler(request)
    if isinstance(value, list) and request.method == "GET":
        value = value[_count(request, "offset") :][: _count(request, "limit")]
    return value if isinstance(value, Response) else _answer(value)


def _count(request: Request, name: str) -> int | None:
    """A parameter that cuts a page out of a list; None if it is absent or negative."""
    text = request.query_params.get(name, "")
    if text and not text.removeprefix("-").isdecimal():
        raise Refusal(400, f"`{name}` is {text[:40]!r}; give a whole number.")
    return number_in(text)


def _with_prefix(subjects: list[str], request: Request) -> list[str]:
    prefix = request.query_params.get("subjectPrefix", "").removeprefix(":*:")
    return [subject for subject in subjects if subject.startswith(prefix)]


def _wants_only_deleted(request: Request) -> bool:
    return flag(request, "deletedOnly") or flag(request, "deleted_only")  # as Python's client asks


def _schema_id(request: Request) -> int:
    wanted = path_parameter(request, "id")
    if (number := number_in(wanted)) is None:
        raise RegistryError(40403, f"There is no schema with the id {wanted[:40]!r}.")
    return number


def _hint(request: Request) -> str:
    """The subject that says in which context an id counts."""
    return request.query_params.get("subject", "")


def _subject(request: Request) -> str:
    subject = path_parameter(request, "subject")
    if not subject.isprintable() or len(subject) > SUBJECT_CHARS_MAX:
        raise RegistryError(
            42208, f"The name of a subject has up to {SUBJECT_CHARS_MAX} printable characters."
        )
    return subject


def _scope(request: Request) -> str:
    """The subject of a setting, or `GLOBAL`."""
    return _subject(request) if "subject" in request.path_params else GLOBAL


def _setting_name(request: Request) -> str:
    return "CONFIG" if request.url.path.startswith("/config") else "MODE"


def _unreadable(why: str) -> RegistryError:
    return RegistryError(42201, why)


async def _posted(request: Request) -> SubmittedSchema:
    """The schema in the body. Raises `RegistryError`."""
    value = await json_body(request, _unreadable)
    text = value.get("schema")
    if not isinstance(text, str) or not text.strip():
        raise RegistryError(42201, "The body has no 'schema', or it is not a string.")
    try:
        references = references_from_json(value.get("references"))
        schema_id, version = (
            None if value.get(key) in (None, 0, -1) else int(value[key])
            for key in ("id", "version")
        )
    except KeyError, TypeError, ValueError, OverflowError:
        raise RegistryError(
            42201, "A reference has a name, a subject and a version; id and version are numbers."
        ) from None
    kind = str(value.get("schemaType") or AVRO).upper()
    attachments = attached(value.get("metadata")), attached(value.get("ruleSet"))
    return SubmittedSchema(
        Schema(text, kind, references, *attachments), flag(request, "normalize"), schema_id, version
    )
