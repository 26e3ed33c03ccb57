"""The dashboard's sessions, repeated forms, verdict and counts, in simulated time."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from aegis_cluster.client.admin.tokens import remove_token
from aegis_cluster.http import sessions
from aegis_cluster.http.authentication import RECHECK_S
from aegis_cluster.http.ui import tasks
from tests.http.test_dashboard import ask, look, until
from tests.http.test_logins import PASSWORD, with_password

pytestmark = pytest.mark.usefixtures("quiet")


async def sign_in(site, name, password):
    """Return a function that sends requests in a new session."""
    answer = await site.nobody("POST /ui/session", {"name": name, "password": password})
    cookie = answer.headers["set-cookie"].partition(";")[0]
    proof = answer.json["proof"]
    return partial(site.nobody, cookie=cookie, aegis_session=proof, aegis_dashboard=1)


async def statuses(*visitors):
    await asyncio.sleep(RECHECK_S)
    return [(await visitor("GET /ui/api/me")).status for visitor in visitors]


def test_a_session_ends_with_its_credential_and_its_time(monkeypatch):
    monkeypatch.setattr(sessions, "SESSION_S", 100)

    async def test(site, _):
        token = (await site.user("bob")).login.split()[1]
        for name in ("ann", "cat"):
            await with_password(site, name)
        ann, cat = [await sign_in(site, name, PASSWORD) for name in ("ann", "cat")]
        bob = await sign_in(site, "", token)
        assert await statuses(ann, bob, cat) == [200] * 3
        await with_password(site, "ann", "another")
        await remove_token(site.cluster, token.split("_")[1], site.deadline)
        assert await statuses(ann, bob, cat) == [401, 401, 200]
        await asyncio.sleep(100)
        refusal = await cat("GET /ui/api/me")
        assert (refusal.status, "Basic" in refusal.headers["www-authenticate"]) == (401, False)

    look(test)


def test_a_cookie_counts_only_with_its_own_proof_and_bad_forms_are_refused():
    async def test(site, _):
        ann = await with_password(site)
        one, other = [await sign_in(site, "ann", PASSWORD) for _ in range(2)]
        mixed = partial(one, aegis_session=other.keywords["aegis_session"])
        # A browser keeps a Basic login after its user has signed out.
        assert await statuses(one, mixed, partial(ann, aegis_session="ended")) == [200, 401, 401]
        for body, status in (({"password": 7}, 400), (b"{", 400), ({"password": "x"}, 401)):
            assert (await site.nobody("POST /ui/session", body)).status == status

    look(test)


def test_a_change_with_the_same_key_user_and_body_is_made_once():
    async def test(site, admin):
        bob = await site.user("bob", "all topic *")

        async def create(visitor, key, name="t"):
            answer = await visitor("POST /ui/api/topics", {"name": name}, idempotency_key=key)
            return answer.status

        assert await asyncio.gather(create(admin, "a"), create(admin, "a")) == [200, 200]
        await site.engine.delete_topic("t")
        assert (await create(admin, "a"), await site.engine.list_topics()) == (200, ["__audit"])
        for visitor, key, name in ((bob, "a", "t"), (admin, "a", "u"), (admin, "b", "v")):
            assert await create(visitor, key, name) == 200
        assert {"t", "u", "v"} <= {*await site.engine.list_topics()}

    look(test)


def test_the_verdict_covers_hidden_topics_without_their_names():
    async def test(site, admin):
        monitor = await site.user("monitor", "describe cluster")
        await until(monitor, "/cluster", lambda body: body["attention"] == [])
        await site.engine.create_topic("payroll", replication_factor=1)
        for visitor, name in ((admin, "payroll"), (monitor, "a topic that this user may not see")):
            body = await until(
                visitor, "/cluster", lambda body: "survive" in str(body["attention"])
            )
            assert body["attention"][0].startswith(f"{name} cannot survive")

    look(test, nodes=3)


def test_a_long_count_of_functions_goes_on_where_its_time_was_up(monkeypatch):
    monkeypatch.setattr("aegis_cluster.client.tasks.functions.PAGE", 4)
    monkeypatch.setattr(tasks, "COUNTING_S", 0)

    async def test(site, admin):
        await site.engine.create_topic("jobs")
        async with site.engine.persistent_subscription("jobs", "q"):
            await site.engine.enqueue_many("jobs", range(10))
        counts, rest = [], {}
        while rest is not None:
            query = "&".join(f"{name}={value}" for name, value in rest.items())
            part = await ask(admin, f"/tasks/jobs/functions?{query}")
            counts += [row["counts"]["waiting"] for row in part["functions"]]
            rest = part["rest"]
            assert ("waiting" in part["incomplete"]) == bool(rest)
        assert counts == [4, 4, 2]

    look(test)
