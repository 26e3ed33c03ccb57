"""Merges the source's schemas into this cluster's registry, with their ids and versions."""

from __future__ import annotations

import asyncio
import base64
import copy
import json
import re
import ssl
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import suppress
from http.client import HTTPException
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.text.passwords import without_passwords
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.ids import SCHEMAS_TOPIC, TopicPartition
from aegis_cluster.migration.foreign_registries import registry_of
from aegis_cluster.migration.properties import client_settings
from aegis_cluster.migration.ranges import records_in
from aegis_cluster.migration.source import OutOfRange
from aegis_cluster.migration.target import REQUEST_S, local_topics
from aegis_cluster.schemas import records
from aegis_cluster.schemas.decisions import RegistryDecision
from aegis_cluster.schemas.model import MODES
from aegis_cluster.schemas.registry import GLOBAL, Registry
from aegis_cluster.schemas.store import SchemaStore
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.migration.source import ImportSource

RECORDS_AT_ONCE: Final = 500
HTTP_S: Final = 30.0
_OWN: Final = "schema.registry."
"""Java's serializers prefer the properties with this prefix."""
_CONTEXT: Final = re.compile(r":\.[^:]*:")


async def read_registry(
    session: Session, source: ImportSource, place: str | None
) -> Registry | None:
    """Read a registry through its URL or from its topic. None: no place is given, and the source
    shows no topic of the usual name."""
    if place is not None and not is_topic_name(place):
        stored = await asyncio.to_thread(list, _HttpRegistry(place, source.properties).read())
        return registry_of(
            (0, record.key.encode(), (record.value or "").encode()) for record in stored
        )
    topic = place or SCHEMAS_TOPIC
    if topic not in await source.topics():
        if place is None:
            return None
        raise SourceError(
            f"Kafka has no topic {place}, or hides it. A URL needs http:// or https://."
        )
    partition = TopicPartition(topic, 0)
    start, end, _ = (await source.bounds([partition]))[partition]
    try:
        found = await records_in(session.cluster, source, {partition: range(start, end)})
    except OutOfRange:
        raise SourceUnavailable(f"{topic} has changed while it was read.") from None
    return registry_of((offset, key, value) for offset, _, key, value, _ in found[partition])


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


def modes_left_behind(theirs: Registry) -> list[str]:
    """Return a remark for each mode that is not the usual one. None is copied, because a registry
    is often made read-only just for its move."""
    remarks = []
    for subject in theirs.having("MODE"):
        mode = (theirs.setting("MODE", subject) or {}).get("mode", MODES[0])
        if mode != MODES[0]:
            what = "registry" if subject == GLOBAL else f"subject {subject}"
            remarks.append(f"Kafka's {what} has the mode {mode}, which is not copied.")
    return remarks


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
        own = (name for name in properties if name.startswith(_OWN))
        properties = {**properties, **{name.removeprefix(_OWN): properties[name] for name in own}}
        login, _, host = parts.netloc.rpartition("@")
        login = urllib.parse.unquote(login) or properties.get("basic.auth.user.info", "")
        self._login = f"Basic {base64.b64encode(login.encode()).decode()}" if login else ""
        self._url = parts._replace(netloc=host).geturl().rstrip("/")
        self._tls = ssl.create_default_context()
        trusted = client_settings(dict(properties))
        if trusted.keys() & {"ssl.ca.location", "ssl.ca.pem"} and parts.scheme == "https":
            self._tls.load_verify_locations(
                trusted.get("ssl.ca.location"), cadata=trusted.get("ssl.ca.pem")
            )

    def read(self) -> Iterator[records.Record]:
        yield from self._config(GLOBAL, "/config")
        with suppress(SourceError, SourceUnavailable):  # it only adds a remark
            yield records.setting_record("MODE", GLOBAL, self._get("/mode"))
        # Redpanda 24 takes the prefix literally, and Confluent's leaves out contexts without it.
        subjects = sorted({*self._subjects(""), *self._subjects("&subjectPrefix=:*:")})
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

    def _subjects(self, query: str) -> set[str]:
        """Ask until no new name comes, since a registry may limit its answers."""
        names: set[str] = set()
        while True:
            offset = f"&offset={len(names)}" if names else ""
            page = self._get(f"/subjects?deleted=true{query}{offset}")
            if not (isinstance(page, list) and all(isinstance(name, str) for name in page)):
                raise SourceError(
                    f"{self._url}/subjects answers no list of names. Is it a registry?"
                )
            if names >= set(page):
                return names
            names.update(page)

    def _config(self, subject: str, path: str) -> Iterator[records.Record]:
        if config := self._get(path, missing={}):
            yield records.setting_record("CONFIG", subject, config)

    def _get(self, path: str, missing: Any = None) -> Any:
        request = urllib.request.Request(self._url + path)
        if self._login:
            request.add_unredirected_header("Authorization", self._login)
        try:
            with urllib.request.urlopen(request, timeout=HTTP_S, context=self._tls) as response:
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
