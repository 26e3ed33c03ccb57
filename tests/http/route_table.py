"""Sends every route as users with no right, with the declared one, and with all others."""

from __future__ import annotations

from aegis_cluster.event import Event, EventStore
from aegis_cluster.http.access import AccessLevel, RoutePermission
from aegis_cluster.http.app import routes
from aegis_cluster.http.data.routes import DataRoutes
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.security.acl.rules import IMPLIED_BY
from tests.http.users import EVERYTHING

SCHEMA = {"schema": '"string"', "metadata": {"properties": {"a": "b"}}}
BODIES = {"/config": {"compatibility": "NONE"}, "/mode": {"mode": "READWRITE"}}
BODIES |= {"/messages": {"payload": 1}, "/{stream}": {"type": "Opened"}}
ROWS = [
    (method, route.path, needs)
    for route in routes(None, None, None) + DataRoutes(None).routes()
    for method, needs in route.needs.items()
]


def all_but(right, name):
    """Every right that does not imply this one: other operations, other names, other kinds."""
    enough = (right.operation, Operation.ALL, *IMPLIED_BY.get(right.operation, ()))
    others = [f"{other} {right.kind} {name}" for other in Operation if other not in enough]
    others += [text for text in EVERYTHING if text.split()[1] != right.kind]
    return others + [f"all {right.kind} {name}x*"] * bool(name)


async def check_every_route(site):
    """Returns the number of requests that were judged."""
    admin, judged = await site.enforce(), 0
    none = await site.user("none")
    for number, (method, path, needs) in enumerate(ROWS):
        name = f"s{number}"
        schema_id = (await admin(f"POST /subjects/{name}/versions", SCHEMA)).json["id"]
        for setting, body in BODIES.items():
            if path.startswith(setting):
                await admin(f"PUT {setting}/{name}", body)
        if "/streams" in path or "/events" in path:
            await EventStore(site.engine, name, partitions=1).append("a", Event("Opened"))
        elif "{topic}" in path:
            await site.engine.create_topic(name, partitions=1)
        line = path.format(subject=name, version=1, id=schema_id, topic=name, stream="a")
        line = f"{method} {line}"
        bodies = (body for part, body in BODIES.items() if part in path)
        body = None if method == "GET" else next(bodies, SCHEMA)
        expected = [(site.nobody, 200 if needs is AccessLevel.TO_ALL else 401)]
        right, refusal = needs, 403
        if needs is AccessLevel.TO_MONITORS:
            right = RoutePermission(Operation.DESCRIBE)
        elif "{id}" in path:
            right, refusal = RoutePermission(Operation.READ, Kind.SUBJECT, "id"), 404
        if isinstance(right, RoutePermission):
            name *= bool(right.part)
            exact = await site.user(f"exact{number}", f"{right.operation} {right.kind} {name}")
            others = all_but(right, name)
            if refusal == 404:  # all subjects have this schema
                others = [text for text in others if "x*" not in text]
            others = await site.user(f"others{number}", *others)
            expected += [(none, refusal), (others, refusal), (exact, 200)]
        else:  # a query needs a process, so here its body is refused; `test_sql` has its rights
            expected.append((none, 400 if path == "/sql" else 200))
        for visitor, status in expected:
            answer = await visitor(line, body)
            assert answer.status == status, (line, answer.text)
            assert status != 403 or answer.json["error_code"] == (
                403 if "/topics" in path else 40301
            )
            judged += 1
    return judged
