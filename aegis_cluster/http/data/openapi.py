"""Builds the OpenAPI description of the data routes from the route table and its msgspec types."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster import versions
from aegis_cluster.http.access import RoutePermission
from aegis_cluster.http.data.following import FollowResponse
from aegis_cluster.http.data.shapes import ITEMS_MAX, Problem
from aegis_cluster.http.responses import JSON_TYPE

if TYPE_CHECKING:
    from aegis_cluster.http.access import RouteRequirement
    from aegis_cluster.http.data.calls import HttpCall

_TEXT: Final = {"type": "string"}
_NUMBER: Final = {"type": "integer", "minimum": 0}
PARAMETERS: Final[dict[str, tuple[dict[str, Any], str]]] = {
    "topic": (_TEXT, "The name of the topic."),
    "stream": (_TEXT, "The name of the stream."),
    "Idempotency-Key": (_TEXT, "A repeat with the same key and body stores nothing."),
    "Producer-Id": (_TEXT, "A name that no other producer of this user has had, such as a UUID."),
    "Producer-Seq": (_NUMBER, "Higher for each new request of the producer, the same in a repeat."),
    "If-Match": (_TEXT, 'The version that the stream must have, such as "3"; *: it must exist.'),
    "If-None-Match": (_TEXT | {"enum": ["*"]}, "The stream must not exist."),
    "Last-Event-ID": (_TEXT, "Go on after the event with this id."),
    "last_event_id": (_TEXT, "The same, for the first request of a browser."),
    "from": (_TEXT | {"enum": ["earliest", "latest"]}, "Where to begin without an id."),
    "partitions": (_TEXT, "Only these, such as 0,2."),
    "bytes": (_TEXT | {"enum": ["base64", "text"]}, "text: bytes that are UTF-8 become `payload`."),
    "streams": (_TEXT, "The name of a stream, or a prefix and *."),
    "type": ({"type": "array", "items": _TEXT}, "Only events of these types."),
    "prefix": (_TEXT, "Only streams whose names begin so."),
    "position": (_TEXT, "`next` of the page before."),
    "from_version": (_NUMBER, "The version of the first event."),
    "limit": (_NUMBER, f"The most events; a page has up to {ITEMS_MAX}."),
    "format": (_TEXT | {"enum": ["json", "csv", "parquet"]}, "The form of the result."),
    "backwards": ({"type": "boolean"}, "The newest event first."),
}
"""The parameters of all routes. Those with a capital letter are headers."""
_ERRORS: Final = {
    "4XX": "Rejected; nothing is stored. 410: data is gone. 412: the stream has another version.",
    "503": "Nothing is stored; try again.",
    "507": "Nothing is stored, because a disk is full.",
    "504": "It is not known whether all is stored. Repeat the request with the same key or ids.",
}


class RouteDescription(NamedTuple):
    """A route.

    line: its method and path.
    gives, takes: the types (shapes) of its response and its request body.
    is_followed: the answer is Server-Sent Events, whose data has that shape.
    file_types: other forms of the answer, of a route that only reads.
    """

    name: str
    line: str
    # The route's access rule; a `RoutePermission` is an operation on a kind of resource.
    needs: RouteRequirement
    handler: Callable[[HttpCall], Awaitable[Any]]
    summary: str
    gives: Any
    parameters: tuple[str, ...] = ()
    takes: Any = None
    is_followed: bool = False
    file_types: tuple[str, ...] = ()
    form: type[FollowResponse] = FollowResponse
    """The response class of a streaming route."""
    glossary: Mapping[str, tuple[dict[str, Any], str]] = PARAMETERS
    """The meanings of the route's parameters."""
    stores: bool = False
    """Whether a repeated request may have its effect twice."""


def description_of(table: Sequence[RouteDescription]) -> dict[str, Any]:
    shapes = [Problem, *(shape for row in table for shape in (row.gives, row.takes))]
    (problem, *schemas), components = msgspec.json.schema_components(
        shapes, ref_template="#/components/schemas/{name}"
    )
    paths: dict[str, dict[str, Any]] = {}
    for row, gives, takes in zip(table, schemas[::2], schemas[1::2], strict=True):
        method, path = row.line.split()
        paths.setdefault(path, {})[method.lower()] = _operation(row, gives, takes, problem)
    logins = {name: {"type": "http", "scheme": name} for name in ("basic", "bearer")}
    return {
        "openapi": "3.1.0",
        "info": {"title": "Aegis Cluster", "version": versions.PROGRAM},
        "paths": paths,
        "components": {"schemas": components, "securitySchemes": logins},
        "security": [*({name: []} for name in logins), {}],
    }


def _operation(row: RouteDescription, gives: Any, takes: Any, problem: Any) -> dict[str, Any]:
    in_path = re.findall(r"{(\w+)}", row.line)
    files: dict[str, Any] = {kind: {} for kind in row.file_types}
    done = {"description": "Done.", "content": {JSON_TYPE: {"schema": gives}, **files}}
    if row.is_followed:
        content = {row.form.media_type: {"schema": gives}}
        done = {"description": row.form.meaning, "content": content}
    failed = {
        status: {"description": text, "content": {JSON_TYPE: {"schema": problem}}}
        for status, text in _ERRORS.items()
        if (row.takes and not files) or status in ("4XX", "503")
    }
    operation = {
        "operationId": row.name,
        "summary": row.summary,
        "parameters": [
            _parameter(row, name, name in in_path) for name in (*in_path, *row.parameters)
        ],
        "responses": {"200": done, **failed},
    }
    if isinstance(row.needs, RoutePermission):
        needed, kind, _ = row.needs
        operation["description"] = f"It needs the permission `{needed}` on the {kind}."
    if row.takes:
        operation["requestBody"] = {"required": True, "content": {JSON_TYPE: {"schema": takes}}}
    return operation


def _parameter(row: RouteDescription, name: str, is_in_path: bool) -> dict[str, Any]:
    schema, text = row.glossary[name]
    where = "path" if is_in_path else "query" if name.islower() else "header"
    return {
        "name": name,
        "in": where,
        "required": is_in_path,
        "schema": schema,
        "description": text,
    }
