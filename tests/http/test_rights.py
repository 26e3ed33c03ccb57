"""Each route is served as it declares, and tells nothing of what its user may not see."""

from __future__ import annotations

import asyncio
import json

import pytest
from starlette.routing import Route

from aegis_cluster.errors import InvariantBroken
from aegis_cluster.http.access import AccessLevel, GatewayListener, RoutePermission
from aegis_cluster.http.app import application
from aegis_cluster.ids import AUDIT_TOPIC
from aegis_cluster.security.acl.model import Mode
from tests.http.route_table import ROWS, check_every_route
from tests.http.users import basic, visit

pytestmark = pytest.mark.usefixtures("quiet")


def record(name, *types, references=()):
    fields = [{"name": f"of_{kind}", "type": kind} for kind in types]
    return {
        "schema": json.dumps({"type": "record", "name": name, "fields": fields}),
        "references": [{"name": n, "subject": s, "version": 1} for n, s in references],
    }


def test_a_route_that_declares_nothing_is_not_served():
    with pytest.raises(InvariantBroken, match="does not say what it needs"):
        application([Route("/new", print)], GatewayListener(None, True), host="127.0.0.1")


def test_what_changes_or_names_something_needs_a_right_to_it():
    assert {path for _, path, needs in ROWS if needs is AccessLevel.TO_ALL} == {"/health", "/ready"}
    for method, path, needs in ROWS:
        if method != "GET" and path != "/sql":  # it only reads, the topics in its body
            assert isinstance(needs, RoutePermission), path
        if "{subject}" in path:
            assert needs.part == "subject", path
        if "{topic}" in path:
            assert needs.part == "topic", path


@pytest.mark.simulation
def test_every_route_is_refused_or_served_as_declared():
    async def test(site):
        assert await check_every_route(site) > 3 * len(ROWS)

    visit(test)


def test_a_hidden_subject_is_in_no_list_id_reference_or_reason():
    async def test(site):
        admin = await site.enforce()
        ann = await site.user("ann", "all subject own*")
        visible, hidden = record("Own", "int"), record("Confidential", "long")
        for subject, schema in (
            ("own", visible),  # id 1
            ("secret-copy", visible),
            ("secret", hidden),  # 2
            ("secret-user", record("User", "Own", references=[("Own", "own")])),  # 3
            ("own-mixed", record("Mix", "Confidential", references=[("Confidential", "secret")])),
        ):
            assert (await admin(f"POST /subjects/{subject}/versions", schema)).status == 200
        assert (await admin("GET /schemas/ids/2")).status == 200, "now the door remembers it"

        async def said(line, body=None, status=200):
            answer = await ann(line, body)
            assert answer.status == status, answer.text
            assert "secret" not in answer.text
            assert "Confidential" not in answer.text
            return answer.json

        assert await said("GET /subjects?deleted=true") == ["own", "own-mixed"]
        assert await said("GET /subjects?offset=1&limit=5") == ["own-mixed"]
        assert [row["subject"] for row in await said("GET /schemas")] == ["own"]
        assert await said("GET /schemas/ids/1/subjects") == ["own"]
        assert await said("GET /schemas/ids/1/versions") == [{"subject": "own", "version": 1}]
        assert await said("GET /subjects/own/versions/1/referencedby") == []
        for end in ("", "/schema", "/subjects", "/versions"):
            hidden_id, unused = [await said(f"GET /schemas/ids/{n}{end}", None, 404) for n in "29"]
            assert str(hidden_id).replace("2", "9") == str(unused)
        assert (await said("DELETE /subjects/own", None, 422))["error_code"] == 42206
        await said("GET /schemas/ids/4", None, 403)
        await said("GET /subjects/own-mixed/versions/1", None, 403)
        other = {"schema": record("Mix")["schema"].replace("[]", '[{"name":"a","type":"int"}]')}
        await said("POST /subjects/own-mixed/versions", other, 409)
        await said("POST /compatibility/subjects/own-mixed/versions?verbose=true", other)
        through = record("New", "Mix", references=[("Mix", "own-mixed")])
        await said("POST /subjects/own-new/versions", through, 403)

        for line in ("POST /subjects/own/versions", "POST /subjects/own"):
            there, absent = [
                await ann(line, record("New", references=[("Confidential", subject)]))
                for subject in ("secret", "nosuch")
            ]
            assert (there.status, there.text.replace("secret", "nosuch")) == (403, absent.text)
        refusal = (await ann("GET /subjects/secret/versions")).json["message"]
        assert refusal.startswith("User is denied operation Read on Subject: secret")

        await said("PUT /mode/own-old", {"mode": "IMPORT"})
        await said("POST /subjects/own-old/versions", visible | {"id": 2**31 - 1}, 403)

    visit(test)


def test_metrics_have_only_the_names_that_their_user_may_see():
    async def test(site):
        for topic in ("own", "secret"):
            await site.engine.create_topic(topic, partitions=1)
        for topic, group in (("own", "own"), ("own", "secret"), ("secret", "own")):
            await site.engine.publish(topic, b"a")
            options = {"start": "earliest", "group": group, "ack_mode": "manual"}
            async with site.engine.subscribe(topic, **options) as reader:
                await (await anext(reader)).ack()
        admin = await site.enforce()
        ann = await site.user("ann", "read topic own", "read group own")
        everything, text = [(await visitor("GET /metrics")).text for visitor in (admin, ann)]
        for part in ('topic="secret"', 'consumergroup="secret"', "kafka_brokers 1.0"):
            assert (part in everything, part in text) == (True, False)
        assert 'kafka_consumergroup_lag_sum{consumergroup="own",topic="own"} 1.0' in text
        await site.withdraw("ann", "read topic own", "read group own")
        assert (await ann("GET /metrics")).text == ""

    visit(test)


def test_a_door_without_logins_goes_on_until_rules_are_enforced_and_is_then_anonymous():
    async def test(site):
        client = site.nobody._replace(login=basic("admin", "whatever"))
        assert (await client("POST /subjects/a/versions", record("A"))).status == 200
        await site.enforce(Mode.AUDIT)
        assert (await client("GET /schemas/ids/1")).status == 200
        assert "kafka_brokers" in (await client("GET /metrics")).text
        await site.enforce()
        assert (await client("GET /subjects/a/versions")).status == 403
        await site.allow("ANONYMOUS", "read subject a")
        assert (await client("GET /subjects/a/versions")).json == [1]

    visit(test, users=False)


def test_the_shard_audits_what_a_user_deletes_in_the_dashboard():
    async def test(site):
        await site.engine.create_topic("own")
        ann = await site.user("ann", "delete topic own")
        await site.enforce()
        await ann("DELETE /ui/api/topics/own")
        await asyncio.sleep(1)
        entries = [
            json.loads(entry.payload) for entry in await site.engine.history(AUDIT_TOPIC, 99)
        ]
        reported = [
            (entry["door"], entry["request"], entry["name"])
            for entry in entries
            if entry["user"] == "ann"
        ]
        assert reported == [("http", "DELETE_TOPIC", "own")]

    visit(test, serves_ui=True)


def test_refusals_failed_logins_and_changes_reach_the_audit_topic():
    async def test(site):
        ann = await site.user("ann", "write subject own")
        admin = await site.enforce(Mode.AUDIT)
        await ann("POST /subjects/own/versions", record("Own"))
        await ann("POST /subjects/own/versions", record("Own"))  # changes nothing
        await ann("GET /schemas/ids/1")
        await site.enforce()
        await ann("DELETE /subjects/own")
        await ann._replace(login=basic("ann", "guess"))("GET /")
        await admin("PUT /config", {"compatibility": "NONE"})
        await asyncio.sleep(5)
        fields, events = ("kind", "user", "request", "name", "times"), []
        async with site.engine.subscribe(AUDIT_TOPIC, start="earliest") as reader:
            while len(events) < 5:
                event = json.loads((await anext(reader)).payload)
                assert "guess" not in str(event)
                events += [tuple(map(event.get, fields))] * (event["door"] == "http")
        assert sorted(events) == [
            ("act", "admin", "PUT /config", "kafka-cluster", 1),
            ("act", "ann", "POST /subjects/{subject}/versions", "own", 1),
            ("refused", "ann", "DELETE /subjects/{subject}", "own", 1),
            ("refused", "ann", "login", "", 1),
            ("would_refuse", "ann", "GET /schemas/ids/{id}", "own", 1),
        ]

    visit(test)
