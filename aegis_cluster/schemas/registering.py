"""Registers the schema of a program's type, for `engine.register_schema`.

Without an address, the client itself checks compatibility (by a `SchemaJobRunner`), assigns the
version, and writes to the registry's topic. That needs no HTTP server, but all permissions on the
topic. With an address, a node's HTTP gateway does this work, and checks the permissions on one
subject.
"""

from __future__ import annotations

import asyncio
import base64
import http.client
import importlib.util
import json
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote, urlsplit

from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.client.connection.acl_advice import with_acl_hint
from aegis_cluster.errors import (
    AegisError,
    ConfigError,
    Forbidden,
    IncompatibleSchema,
    Misuse,
    OutcomeUnknown,
    Refused,
    Unauthorized,
    Unavailable,
)
from aegis_cluster.schemas import decisions
from aegis_cluster.schemas.examiner import SchemaJobRunner, in_this_process
from aegis_cluster.schemas.model import JSON, RegistryError, Schema
from aegis_cluster.schemas.store import SchemaStore
from aegis_cluster.wire.models.schema import schema_of

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.models.reading import Model

_CONNECTIONS: Final = {"http": http.client.HTTPConnection, "https": http.client.HTTPSConnection}
_ANSWER_BYTES_MAX: Final = 1024 * 1024


async def register(
    session: Session, topic: str, model: Model, address: str | None, deadline: float
) -> int:
    """Return the id of the schema."""
    subject = f"{topic}-value"
    try:
        text = json.dumps(schema_of(model), allow_nan=False)
    except Exception as error:
        raise Misuse(f"{model.name} has no JSON Schema: {error}") from error
    try:
        if address is None:
            return await _in_topic(session, subject, text, deadline)
        return await _by_http(address, subject, text, deadline - session.cluster.now())
    except RegistryError as error:
        kinds = {401: Unauthorized, 403: Forbidden, 409: IncompatibleSchema}
        kind = kinds.get(error.status, Refused if error.status < 500 else OutcomeUnknown)
        raise kind(f"The registry rejects {model.name}. {error}", subject=subject) from error


async def _in_topic(session: Session, subject: str, text: str, deadline: float) -> int:
    if not all(map(importlib.util.find_spec, ("jsonschema", "grpc_tools"))):
        raise ConfigError(
            f"Comparing schemas needs {install_command('http')}, or registry= with the"
            " address of a node that has it."
        )
    store = SchemaStore(session)
    posted = decisions.SubmittedSchema(Schema(text, JSON))
    until = session.cluster.delays.moving(deadline)  # extended by the throttling of quotas
    try:
        async with with_acl_hint(session.cluster, "registry"):
            version = await SchemaJobRunner(in_this_process).run(
                lambda ask: store.change(
                    lambda registry: decisions.register(registry, ask, subject, posted), until()
                )
            )
    except Forbidden as error:
        raise Forbidden(
            f"{error} With registry='https://NAME:PASSWORD@HOST:PORT', the permission to write the"
            f" subject {subject!r} is enough."
        ) from error
    finally:
        with suppress(AegisError):
            await store.close()
    return version.id


async def _by_http(address: str, subject: str, text: str, timeout: float) -> int:
    try:
        async with asyncio.timeout(timeout):
            status, body = await asyncio.to_thread(_post, address, subject, text, timeout)
    except TimeoutError:
        raise OutcomeUnknown("The registry has not answered in time; call again.") from None
    answer: Any = None
    with suppress(ValueError, RecursionError):
        answer = json.loads(body)
    match answer:
        case {"id": int(schema_id)} if status == 200:
            return schema_id
        case {"message": str(message)} if status >= 400:
            raise RegistryError(status, escape_controls(message[:2000]))
    raise Refused(f"The server at registry= is no schema registry: it answers with {status}.")


def _post(address: str, subject: str, text: str, timeout: float) -> tuple[int, bytes]:
    """No error shows the address, which may have a password, and no redirection gets it."""
    try:
        url = urlsplit(address)
        connection = _CONNECTIONS[url.scheme](url.hostname or "", url.port, timeout=timeout)
        if not url.hostname:
            raise ValueError("no host")
    except ValueError, KeyError, http.client.InvalidURL:
        raise ConfigError(
            "registry is no address; write 'http://HOST:PORT' or 'https://NAME:PASSWORD@HOST:PORT'.",
            key="registry",
        ) from None
    headers = {"Content-Type": "application/vnd.schemaregistry.v1+json"}
    if url.username is not None:
        login = unquote(f"{url.username}:{url.password or ''}").encode()
        headers["Authorization"] = f"Basic {base64.b64encode(login).decode()}"
    path = f"{quote(unquote(url.path.rstrip('/')))}/subjects/{quote(subject, safe='')}/versions"
    with closing(connection):
        try:
            connection.connect()
        except (OSError, UnicodeError) as error:
            where = f"{connection.host}:{connection.port}"
            raise Unavailable(f"The registry at {where} cannot be reached: {error}.") from None
        try:
            body = json.dumps({"schemaType": JSON, "schema": text})
            connection.request("POST", path, body, headers)
            response = connection.getresponse()
            return response.status, response.read(_ANSWER_BYTES_MAX)
        except (OSError, http.client.HTTPException) as error:
            raise OutcomeUnknown(f"The registry has not answered: {error!r:.200}.") from None
