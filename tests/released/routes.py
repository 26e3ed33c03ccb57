"""Records what clients of the doors depend on: HTTP routes with the statuses and JSON fields of
their answers, the names of metrics, and the versions of Kafka's requests.

python -m tests.released.routes >tests/data/released/VERSION/routes.json
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

import msgspec

from aegis_cluster.http.app import routes
from aegis_cluster.http.data.openapi import description_of
from aegis_cluster.http.data.routes import DataRoutes
from aegis_cluster.http.ui.pages import page_routes
from aegis_cluster.http.ui.routes import dashboard_routes
from aegis_cluster.kafka.handlers import HANDLERS
from tests.released.describe import by_lines
from tests.released.gateways import SCHEMAS, Doors, embedded, store_schemas
from tests.released.outputs import shape

ADDRESS = SCHEMAS[0][2]
SESSION = [
    ("GET /", None),
    ("GET /contexts", None),
    ("GET /schemas", None),
    ("GET /schemas/types", None),
    ("GET /schemas/ids/3", None),
    ("GET /schemas/ids/99", None),
    ("GET /schemas/ids/1/schema", None),
    ("GET /schemas/ids/1/subjects", None),
    ("GET /schemas/ids/1/versions", None),
    ("GET /subjects", None),
    ("POST /subjects/address", ADDRESS),
    ("GET /subjects/address/versions", None),
    ("POST /subjects/new/versions", ADDRESS | {"metadata": {"properties": {"a": "b"}}}),
    ("POST /subjects/new/versions?wrong", {"schema": "{"}),
    ("POST /subjects/new/versions?incompatible", {"schema": '"int"'}),
    ("GET /subjects/new/metadata?key=a&value=b", None),
    ("GET /subjects/order/versions/latest", None),
    ("GET /subjects/nothing/versions/1", None),
    ("GET /subjects/address/versions/1/schema", None),
    ("GET /subjects/address/versions/1/referencedby", None),
    ("POST /compatibility/subjects/address/versions", ADDRESS),
    ("POST /compatibility/subjects/address/versions/1?verbose=true", {"schema": '"int"'}),
    *(
        (f"{method} /{name}{subject}", body if method == "PUT" else None)
        for name, body in (("config", {"compatibility": "NONE"}), ("mode", {"mode": "READWRITE"}))
        for subject in ("", "/new")
        for method in ("PUT", "GET", "DELETE")
    ),
    ("DELETE /subjects/address/versions/2", None),
    ("DELETE /subjects/new", None),
    ("GET /health", None),
    ("GET /ready", None),
    ("GET /nothing", None),
]


def answers(doors: Doors) -> dict[str, Any]:
    store_schemas(doors)
    found: dict[str, Any] = {}
    for line, body in SESSION:
        status, text = doors.request(*line.split(), body)
        found[line] = {"code": status, "json": shape(json.loads(text))}
    for path in ("/metrics", "/metrics/node"):
        _, text = doors.request("GET", path)
        found[path] = dict(re.findall(r"(?m)^# TYPE (\S+) (\S+)", text))
    return found


def declared(part: Any) -> Any:
    """Return a part of OpenAPI without its prose. Lists become objects, so that they may grow."""
    if isinstance(part, list):
        return {name_of(item): declared(item) for item in part}
    if isinstance(part, dict):
        return {
            name: declared(inner)
            for name, inner in part.items()
            if not (name in ("description", "summary", "title") and isinstance(inner, str))
        }
    return json.dumps(part).strip('"')


def name_of(item: Any) -> str:
    if isinstance(item, dict):
        return next((item[key] for key in ("name", "$ref", "type") if key in item), "other")
    return str(item)


async def describe_doors(folder: Path) -> dict[str, Any]:
    """Return everything as nested objects, to which a later release may only add."""
    async with embedded(folder) as doors:
        found = await asyncio.to_thread(answers, doors)
    data = DataRoutes(None, dashboard_routes(None))
    for route in (*page_routes(), *data.routes(), *routes(None, None, None)):
        found[f"route {route.path}"] = dict.fromkeys(sorted(route.methods), "served")
    openapi = json.loads(msgspec.json.encode(description_of(data.table)))
    for name, part in (openapi["paths"] | openapi["components"]["schemas"]).items():
        found[f"OpenAPI {name}"] = declared(part)
    for request in HANDLERS:
        found[f"Kafka's {request.api.key}"] = dict.fromkeys(
            map(str, request.api.versions), "served"
        )
    return found


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        sys.stdout.write(by_lines(asyncio.run(describe_doors(Path(name)))))
