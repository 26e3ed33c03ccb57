"""What a team needs of the HTTP listener: a proxy, administration, a past, and room."""

import asyncio
import gzip
import json
from codecs import BOM_UTF8
from contextlib import aclosing
from pathlib import Path

import pytest

from aegis_cluster.errors import ConfigError
from aegis_cluster.http.data import engines, following
from aegis_cluster.http.guards import refused
from aegis_cluster.http.proxy import Proxy
from aegis_cluster.http.ui.history import History
from aegis_cluster.node_config import node_config_of
from aegis_cluster.wire.descriptions import TopicSettings, settings_to_fields
from tests.client.reports import LOG, replica, shard, snapshot_of
from tests.http.test_dashboard import ask, begin_group, look

URL = "https://ops.example.test/aegis"
PROXY = Proxy(URL, ["http://localhost:5173"], ["10.0.0.0/8"])


def config_with(lines):
    node = '[node]\nname = "n"\nbase_port = 7100\ndata = "d"\npeers = ["127.0.0.1:7100"]\n'
    return node_config_of(node + lines, Path("node.toml"))


def test_addresses_are_spelled_as_browsers_send_them():
    config = config_with(
        'http_public_url = "HTTPS://Ops.Example.Test:443/aegis/"\nhttp = "0.0.0.0:8081"\n'
        'http_allowed_origins = ["http://[::1]:5173/"]\nhttp_users = true'
    )
    assert (config.http_public_url, config.http_allowed_origins) == (URL, ("http://[::1]:5173",))


@pytest.mark.parametrize(
    "lines",
    [
        *(
            f"http_public_url = {url}"
            for url in ("1", "'/a'", "'a.test'", "'https://a/..'", "'https://u@a'", "'http://a/\"'")
        ),
        *(f"http_allowed_origins = ['{origin}']" for origin in ("*", "null", "https://a/b")),
        "http_trusted_proxies = ['nginx']",
        f"http = '0.0.0.0:8081'\nhttp_public_url = '{URL}'",
    ],
)
def test_a_wrong_setting_is_named(lines):
    with pytest.raises(ConfigError, match=lines.split()[0]):
        config_with(lines)


@pytest.mark.parametrize("host", ["127.0.0.1:8081", "ops.example.test", "upstream", "evil.test"])
def test_the_public_url_adds_one_name_and_one_origin(host):
    def is_accepted(origin):
        headers = {"host": host, "origin": origin, "x-forwarded-host": "evil.test"}
        return refused("POST", headers, is_local=True, proxy=PROXY) is None

    ours = ["https://ops.example.test", "http://localhost:5173"]
    others = ["http://ops.example.test", f"{ours[0]}:444", "https://evil.test", "null", ""]
    assert list(filter(is_accepted, ours + others)) == ([] if host == "evil.test" else ours)


def test_only_a_trusted_proxy_names_the_client():
    assert PROXY.client("10.0.0.1", ["192.0.2.9, 192.0.2.1", "10.0.0.2"]) == "192.0.2.1"
    assert PROXY.client("192.0.2.1", ["10.0.0.2"]) == "192.0.2.1"
    assert PROXY.client("10.0.0.1", ["*"]) == PROXY.client("10.0.0.1", []) == "10.0.0.1"


def test_all_routes_answer_with_and_without_the_prefix():
    async def test(site, admin):
        for prefix in ("", "/aegis"):
            assert '"/aegis/ui/app.js"' in (await admin(f"GET {prefix}/ui/topics/a")).text
            assert (await admin(f"GET {prefix}/")).json == {}
            assert "compatibilityLevel" in (await admin(f"GET {prefix}/config")).json
            assert (await site.nobody(f"GET {prefix}/topics")).status == 401
        assert (await admin("GET /aegistopics")).status == 404
        assert (await admin("GET /openapi.json")).json["servers"] == [{"url": "/aegis"}]

        for path in ("/aegis", "/aegis/"):
            reader, writer = await admin.send(f"GET {path}", accept="text/html")
            assert b"location: /aegis/ui/" in await reader.read()
            writer.close()

    look(test, public_url=URL)


def test_an_allowed_origin_may_use_every_method_and_read_errors():
    async def test(site, _):
        (origin,) = PROXY.origins
        asked = {"origin": origin, "access_control_request_method": "PATCH"}
        for line, status in (("OPTIONS /ui/api/topics/t", 200), ("PATCH /ui/api/topics/t", 401)):
            answer = await site.nobody(line, **asked)
            assert (answer.status, answer.headers["access-control-allow-origin"]) == (
                status,
                origin,
            )

    look(test, allowed_origins=PROXY.origins)


def test_topics_are_administered_with_the_permissions_of_their_user():
    async def test(site, admin):
        ann = await site.user("ann", "create topic a*", "alter topic a*")
        for line, body, status in (
            ("POST /topics", {"name": "b"}, 403),
            ("POST /topics", {"name": "a", "retention": "soon"}, 400),
            ("POST /topics", {"name": "a", "partitions": 10**30}, 400),
            ("POST /topics", {"name": "a", "replication_factor": 2}, 503),
            ("POST /topics", {"name": "a", "typo": 1}, 400),
            ("POST /topics", {"name": "a", "retention": "1h"}, 200),
            ("POST /topics", {"name": "a"}, 409),
            ("PATCH /topics/a", {}, 400),
            ("PATCH /topics/a", {"partitions": 2}, 200),
            ("PATCH /topics/a", {"partitions": 1}, 409),
            ("PATCH /topics/a", {"retention": "2h"}, 403),
            ("DELETE /topics/a", None, 403),
        ):
            answer = await ann(line.replace(" ", " /ui/api"), body)
            assert answer.status == status, (line, body, answer.text)
        topic = await ask(ann, "/topics/a")
        assert (topic["partitions"], topic["options"]["retention"]) == (2, "1h")
        assert (await admin("DELETE /ui/api/topics/__groups")).status == 404
        await ask(admin, "DELETE /topics/a")
        await asyncio.sleep(3)
        audited = [str(entry.payload) for entry in await site.engine.find("__audit")]
        assert any('"admin"' in entry and "DELETE_TOPIC" in entry for entry in audited)

    look(test)


def test_a_reset_stores_what_its_preview_has_shown_or_nothing():
    async def test(site, admin):
        async def preview(to):
            return {"moves": (await ask(admin, f"/groups/g/reset?to={to}&topic=t"))["moves"]}

        async def status(plan, user=admin):
            return (await user("POST /ui/api/groups/g/reset", plan)).status

        engine = site.engine
        await engine.create_topic("t", partitions=1)
        await engine.publish_many("t", [1, 2, 3])
        await begin_group(engine, "g", "t")
        latest, second = await preview("latest"), await preview("1")
        await engine.publish("t", 4)
        assert (
            await status(latest, await site.user("ann", "read group g", "describe topic t")) == 403
        )
        async with engine.subscribe("t", group="g"):
            assert await status(latest) == 409
        assert [await status(plan) for plan in (latest, latest, second)] == [200, 200, 409]
        assert await engine.group("g").positions() == {("t", 0): 3}
        for query in ("", "to=soon", "to=9", "to=1&partition=1", "to=1&topic=none"):
            assert 400 <= (await admin(f"GET /ui/api/groups/g/reset?{query}")).status < 500, query
        back = await preview("1h")
        assert (back["moves"][0]["lag"], back["moves"][0]["target_lag"]) == (1, 4)
        await engine.delete_topic("t")
        await engine.create_topic("t", partitions=1)
        await begin_group(engine, "g", "t")
        assert await status(back) == 409

    look(test)


def test_the_plots_have_what_happened_while_nobody_looked():
    async def test(site, admin):
        await site.allow("admin", "describe queue q")
        await admin("GET /health")  # a simulated listener starts with its first connection
        await asyncio.sleep(1)
        await site.engine.create_topic("t", partitions=1)
        await begin_group(site.engine, "g", "t")
        async with site.engine.persistent_subscription("t", "q"):
            pass
        for _ in range(3):
            await site.engine.publish_many("t", [1] * 50)
            await asyncio.sleep(10)
        for query in ("group=g", "topic=t&queue=q"):
            points = (await ask(admin, f"/rates?{query}"))["points"][:3]
            assert [(round(p["messages"]), p["lag"]) for p in points] == [
                (5, 50),
                (5, 100),
                (5, 150),
            ]
        newer = await ask(admin, f"/rates?since={points[2]['time_ms']}")
        assert newer["points"][0]["time_ms"] == points[2]["time_ms"]
        ann = await site.user("ann", "read topic t")
        assert (await ann("GET /ui/api/rates?topic=t&queue=q")).status == 403

    look(test)


def test_the_history_keeps_an_hour_in_few_samples_with_every_message():
    history = History()
    for second in range(100, 4_000):
        led = replica("leader", voters=[1], high_watermark=second // 60 * 600)
        snapshot = snapshot_of(shard(led))
        snapshot.topics = {"t": [snapshot.partition(LOG, [1])]}
        history.note(snapshot, second * 1000)
    samples = history.samples
    assert len(samples) < 500
    assert 3_590_000 <= samples[-1].time_ms - samples[0].time_ms <= 3_600_000
    assert (
        round(sum(sample.rates.get("t", 0) * sample.span_ms / 1000 for sample in samples)) == 36_000
    )
    history.note(snapshot, 3_000_000)
    assert 2_990_000 <= history.samples[-1].time_ms <= 3_000_000


def test_visitors_leave_capacity_for_the_dashboard(monkeypatch):
    monkeypatch.setattr(following, "READERS_MAX", 1)
    monkeypatch.setattr(engines, "ENGINES_MAX", 1)

    async def test(site, admin):
        await site.engine.create_topic("t", partitions=1)
        visitor = await site.user("visitor", "read topic t")
        async with aclosing(visitor.follow("/topics/t/messages")) as blocks:
            await anext(blocks)
            assert (await visitor("GET /topics/t/messages")).status == 429
            for route in ("search", "tail"):
                assert (await admin(f"GET /ui/api/topics/t/{route}")).status == 200

    look(test)


def test_a_body_that_is_no_plain_json_is_read_or_explained():
    async def test(site, admin):
        await site.engine.create_topic("t", partitions=1)
        for path, field in (("/topics/t/messages", "payload"), ("/subjects/s/versions", "schema")):
            text = json.dumps({field: '"int"'})
            assert (await admin(f"POST {path}", BOM_UTF8 + text.encode())).status == 200
            for body, word in (
                (gzip.compress(text.encode()), "compressed"),
                (text.encode("utf-16"), "UTF-8"),
                ({field: "\\ud800 \U0001f600 a\ud83d"}, "surrogate \\ud83d"),
            ):
                assert word in (await admin(f"POST {path}", body)).json["message"]

    look(test)


def test_a_repeat_may_have_its_fields_in_another_order_except_in_an_old_topic():
    async def test(site, admin):
        await site.engine.create_topic("t", partitions=1)
        settings = settings_to_fields(TopicSettings())
        await site.cluster.request_creation("old", 1, 1, settings, site.deadline, "no-role")
        for path, body, count in (
            ("t/messages", b'{"payload": %b}', 2),
            ("e/streams/s", b'{"type": "Paid", "data": %b}', 2),
            ("old/messages", b'{"payload": %b}', 3),
        ):
            for data in (b'{"a":1,"b":0.1}', b'{"b":0.1, "a":1}', b'{"a":1,"b":0.1%020d}' % 1):
                answer = await admin(f"POST /topics/{path}", body % data, idempotency_key="k")
                assert answer.status == 200, answer.text
            assert len(await site.engine.find(path.partition("/")[0])) == count

    look(test)
