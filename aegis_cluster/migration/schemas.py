"""Merges the source's schemas into this cluster's registry, with their ids and versions."""

from __future__ import annotations

import asyncio
import base64
import copy
import json
import re
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from http.client import HTTPException
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.text.passwords import without_passwords
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.ids import SCHEMAS_TOPIC, TopicPartition
from aegis_cluster.migration.ranges import records_in
from aegis_cluster.migration.source import OutOfRange
from aegis_cluster.migration.target import REQUEST_S, local_topics
from aegis_cluster.schemas import records
from aegis_cluster.schemas.decisions import RegistryDecision
from aegis_cluster.schemas.registry import GLOBAL, Registry
from aegis_cluster.schemas.store import SchemaStore

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.migration.source import ImportSource

RECORDS_AT_ONCE: Final = 500
HTTP_S: Final = 30.0
_CONTEXT: Final = re.compile(r":\.[^:]*:")


async def read_registry(session: Session, source: ImportSource, url: str | None) -> Registry | None:
    """Read a registry through its URL, or else from its topic. None: there is neither."""
    if url is not None:
        stored = await asyncio.to_thread(list, _HttpRegistry(url, source.properties).read())
        pairs = [(record.key.encode(), (record.value or "").encode()) for record in stored]
        return _registry_of(pairs)
    if SCHEMAS_TOPIC not in await source.topics():
        return None
    partition = TopicPartition(SCHEMAS_TOPIC, 0)
    start, end, _ = (await source.bounds([partition]))[partition]
    try:
        found = await records_in(session.cluster, source, {partition: range(start, end)})
    except OutOfRange:
        raise SourceUnavailable(f"{SCHEMAS_TOPIC} has changed while it was read.") from None
    return _registry_of([record[2:4] for record in found[partition]])


def _registry_of(pairs: Sequence[tuple[bytes | None, bytes | None]]) -> Registry:
    registry = Registry()
    for key, value in pairs:
        why = registry.apply(key, value)
        if why and value is not None and b'"SCHEMA"' in (key or b""):
            raise SourceError(f"Cannot copy the schema {key!r:.200}. {why}")
    return registry


def missing_records(theirs: Registry, ours: Registry) -> list[records.Record]:
    """Return the records that add one registry to another. Raises `SourceError` for a conflict."""
    merged = copy.deepcopy(ours)
    missing = []
    subjects = theirs.subjects(deleted=True)
    versions = [each for name in subjects for each in theirs.versions(name, deleted=True).values()]
    for version in sorted(versions, key=lambda each: (each.id, each.subject, each.number)):
        known = merged.version(version.subject, version.number)
        if why := merged.conflict(version):
            raise SourceError(
                f"Cannot copy version {version.number} of the subject {version.subject!r} with its"
                f" id {version.id}, and nothing here is overwritten. {why} Import into a cluster"
                " whose registry has no schemas of its own."
            )
        if known is None or (version.is_deleted and not known.is_deleted):
            missing.append(records.version_record(version))
            merged.apply(missing[-1].key.encode(), (missing[-1].value or "").encode())
    for subject in theirs.having("CONFIG"):
        config = theirs.setting("CONFIG", subject)
        if config is not None and ours.setting("CONFIG", subject) is None:
            missing.append(records.setting_record("CONFIG", subject, config))
    if theirs.last_id > merged.last_id:  # messages may have the id of a schema that was removed
        missing.append(records.last_id_record(theirs.last_id, ours.forgotten))
    return missing


async def check_schemas(session: Session, theirs: Registry) -> None:
    """Raise `SourceError` if a schema cannot keep its id. It changes nothing."""
    store = SchemaStore(session)
    try:
        if SCHEMAS_TOPIC in await local_topics(session.cluster):
            await store.current(session.deadline(REQUEST_S))
        missing_records(theirs, store.known)
    finally:
        await store.close()


async def copy_schemas(session: Session, theirs: Registry) -> None:
    def decide(ours: Registry) -> RegistryDecision[bool]:
        missing = missing_records(theirs, ours)
        return RegistryDecision(len(missing) <= RECORDS_AT_ONCE, tuple(missing[:RECORDS_AT_ONCE]))

    store = SchemaStore(session)
    try:
        is_complete = not theirs.last_id
        while not is_complete:
            is_complete = await store.change(decide, session.deadline(REQUEST_S))
    finally:
        await store.close()


class _HttpRegistry:
    """Reads a registry with Confluent's HTTP interface."""

    def __init__(self, url: str, properties: Mapping[str, str]) -> None:
        parts = urllib.parse.urlsplit(url)
        if parts.scheme not in ("http", "https"):
            raise SourceError(
                f"The registry's URL {without_passwords(url)} lacks http:// or https://."
            )
        login, _, host = parts.netloc.rpartition("@")
        login = urllib.parse.unquote(login) or properties.get("basic.auth.user.info", "")
        self._login = f"Basic {base64.b64encode(login.encode()).decode()}" if login else ""
        self._url = parts._replace(netloc=host).geturl().rstrip("/")

    def read(self) -> Iterator[records.Record]:
        yield from self._config(GLOBAL, "/config")
        subjects = self._get("/subjects?deleted=true&subjectPrefix=:*:")
        if not (isinstance(subjects, list) and all(isinstance(name, str) for name in subjects)):
            raise SourceError(f"{self._url}/subjects answers no list of names. Is it a registry?")
        contexts = {found[0] for name in subjects if (found := _CONTEXT.match(name))}
        for context in sorted(contexts):
            yield from self._config(context, f"/config/{urllib.parse.quote(context, safe='')}")
        for subject in subjects:
            path = f"/subjects/{urllib.parse.quote(subject, safe='')}/versions"
            living = self._get(path, missing=[])
            for number in self._get(f"{path}?deleted=true", missing=[]):
                value = self._get(f"{path}/{number}?deleted=true")
                try:
                    version = records.version_in({**value, "deleted": number not in living})
                except (KeyError, TypeError, ValueError) as error:
                    raise SourceError(
                        f"{self._url}{path}/{number} is no schema: {error}."
                    ) from error
                yield records.version_record(version)
            yield from self._config(subject, f"/config/{urllib.parse.quote(subject, safe='')}")

    def _config(self, subject: str, path: str) -> Iterator[records.Record]:
        if config := self._get(path, missing={}):
            yield records.setting_record("CONFIG", subject, config)

    def _get(self, path: str, missing: Any = None) -> Any:
        request = urllib.request.Request(self._url + path)
        if self._login:
            request.add_unredirected_header("Authorization", self._login)
        try:
            with urllib.request.urlopen(request, timeout=HTTP_S) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            error.close()
            if error.code == 404 and missing is not None:
                return missing
            kind = SourceUnavailable if error.code >= 500 or error.code == 429 else SourceError
            raise kind(f"{self._url}{path} answers {error.code} {error.reason}.") from error
        except (OSError, HTTPException) as error:
            raise SourceUnavailable(
                f"Cannot reach the registry at {self._url}: {error}."
            ) from error
        except ValueError as error:
            raise SourceError(f"{self._url}{path} answers no JSON. Is it a registry?") from error
