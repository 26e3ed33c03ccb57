"""Passwords and tokens at the door, in simulated time."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import pytest

from aegis_cluster.client.admin.tokens import remove_token
from aegis_cluster.errors import ConfigError
from aegis_cluster.http import authentication
from aegis_cluster.logins import passwords
from aegis_cluster.node.gateways import gateways_of
from aegis_cluster.node_config import node_config_of
from aegis_cluster.wire.messages.users import User
from tests.http.users import basic, visit

pytestmark = pytest.mark.usefixtures("quiet")

PASSWORD = "sésame: open"


async def with_password(site, name="ann", password=PASSWORD):
    user = passwords.new_user(name, password.encode())
    await site.cluster.set_user(user, site.deadline, replace=True)
    return site.nobody._replace(login=basic(name, password))


async def statuses(*visitors):
    await asyncio.sleep(authentication.RECHECK_S)
    return [(await visitor("GET /")).status for visitor in visitors]


def test_a_login_lasts_as_long_as_its_credential():
    async def test(site):
        token, second = await site.user("ann"), await site.user("ann")
        brief = await site.user("ann", expires_ms=time.time_ns() // 1_000_000 + 2_000)
        old = await with_password(site)
        assert await statuses(token, second, brief, old) == [200] * 4
        await remove_token(site.cluster, second.login.split("_")[1], site.deadline)
        new = await with_password(site, password="another")
        assert await statuses(token, second, brief, old, new) == [200, 401, 401, 401, 200]
        await site.cluster.remove_user("ann", site.deadline)
        await site.user("ann")
        assert await statuses(token, new) == [401, 401]

    visit(test)


def test_wrong_logins_look_alike_and_name_the_schemes():
    async def test(site):
        text = (await site.user("bob")).login.split()[1]
        only = passwords.derive("SCRAM-SHA-512", b"pass", bytes(16), 4_096)
        await site.cluster.set_user(User("ann", [only]), site.deadline, replace=False)

        async def ask(login):
            return await site.nobody._replace(login=login)("GET /subjects")

        for login in (basic("ann", "pass"), basic("bob", text), f"bearer  {text}"):
            assert (await ask(login)).json == []
        wrong = [
            basic(*pair) for pair in (("ann", ""), ("eve", "pass"), ("ann", text), ("bob", ""))
        ]
        wrong += [f"Bearer {text[:-48]}{'0' * 48}", "Bearer pass", basic("é" * 200, "x" * 2_000)]
        assert len({(await ask(login)).text for login in wrong}) == 1
        for login in (wrong[0], "", "Basic", "Basic ?", "Basic /w==", "Digest a", "Bearer é"):
            answer = await ask(login)
            assert (answer.status, answer.json["error_code"]) == (401, 401)
            assert answer.headers["www-authenticate"].startswith("Basic realm=")

    visit(test)


def test_guesses_are_slow_and_hold_up_neither_probes_nor_known_users(monkeypatch):
    hashed = []
    monkeypatch.setattr(authentication, "LINE_MAX", 8)
    monkeypatch.setattr(passwords, "is_password", lambda _, s: hashed.append(s) or s == b"right")

    async def test(site):
        ann, now = await with_password(site, password="right"), site.cluster.now
        assert {each.status for each in await asyncio.gather(*map(ann, ["GET /"] * 20))} == {200}
        assert (await statuses(ann), hashed) == ([200], [b"right"])
        began = now()
        guesses = asyncio.gather(
            *(ann._replace(login=basic("ann", number))("GET /") for number in range(20))
        )
        await asyncio.sleep(0.05)
        assert [(await ann(line)).status for line in ("GET /health", "GET /")] == [200, 200]
        assert not guesses.done()
        assert Counter(answer.status for answer in await guesses) == {401: 8, 429: 12}
        assert now() - began >= 8 * authentication.REFUSAL_S

    visit(test)


def test_a_login_that_cannot_be_checked_is_not_called_wrong():
    async def test(site):
        ann = await site.user("ann")
        for node in site.world.nodes:
            node.kill("an outage")
        await asyncio.sleep(2)
        site.world.nodes[0].start()
        await asyncio.sleep(2)
        assert [(await ann(line)).status for line in ("GET /", "GET /health")] == [503, 200]

    visit(test, nodes=3)


@pytest.mark.parametrize(
    ("lines", "refusal"),
    [
        ('http = "0.0.0.0:8081"', "http_metrics"),
        ('http = "0.0.0.0:8081"\nhttp_users = true', "over TLS"),
        ('http = "0.0.0.0:8081"\nkafka_users = true\n{tls}', "`secret`"),
        ('http = "0.0.0.0:8081"\nsecret = "0123456789abcdef"\n{tls}', ""),
        (
            'http = "0.0.0.0:8081"\nsecret = "0123456789abcdef"\nwithout_login = "http"\n{tls}',
            "insecure",
        ),
        ('http = "0.0.0.0:8081"\nhttp_users = true\n{tls}', ""),
        ('http = "127.0.0.1:8081"\nhttp_metrics = "0.0.0.0:9100"', ""),
        ('http_metrics = "0.0.0.0:9100"', ""),
    ],
)
def test_the_network_gets_a_login_over_tls_or_only_metrics(tmp_path, lines, refusal):
    text = '[node]\nname = "n"\nbase_port = 7100\ndata = "d"\npeers = ["127.0.0.1:7100"]\n'
    text += lines.format(tls='[node.tls]\ncertificate = "c"\nkey = "k"')
    if refusal:
        with pytest.raises(ConfigError, match=refusal):
            node_config_of(text, tmp_path / "node.toml")
    else:
        (gateway,) = gateways_of(node_config_of(text, tmp_path / "node.toml"))
        assert gateway.only_metrics == (gateway.listens_at.port == 9100)
