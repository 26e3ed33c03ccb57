"""A team uses the dashboard in Chromium through nginx, set up as the manual says."""

import asyncio
import re
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from aegis_cluster.sync import StreamingEngine
from tests.browser.test_dashboard import faults_of, press, see
from tests.browser.test_secured import sign_in
from tests.gateway_nodes import gateway_nodes
from tests.http.test_dashboard import begin_group
from tests.http.users import GatewayCluster
from tests.needs import AXE, NGINX, needs_browser
from tests.ports import free_ports
from tests.waiting import WAIT_MAX_S, wait_until
from tools.benchmarks.certificates import certify

pytestmark = needs_browser

DOCS = Path(__file__).parents[2] / "docs"
HOST = "ops.example.test"
GROUPS = "..", "a/b %2F"
"""Names that a browser or a proxy would resolve."""


def blocks(page, heading):
    section = (DOCS / page).read_text(encoding="utf-8").partition(f"# {heading}\n")[2]
    return re.findall(r"(?s)```\w+\n(.*?)```", section.partition("\n## ")[0])


@contextmanager
def nginx(path, servers, port):
    kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
    temporary = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    (path / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}\n"
        f"http {{ access_log off; {temporary}\n{servers}}}"
    )

    def listens():
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([NGINX, "-p", path, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            wait_until(listens, "nginx listens")
            yield
        finally:
            process.kill()


async def fill(nodes):
    """Returns the token of "ann"."""
    async with nodes.engine(60) as engine:
        site = GatewayCluster(engine, None)
        for topic in ("orders", "secret"):
            await engine.create_topic(topic, partitions=1)
            await engine.publish_many(topic, list(range(7)))
        for group in GROUPS:
            await begin_group(engine, group, "orders")
        acls = "all topic team.*", "read topic orders", "read group *", "describe cluster"
        ann = await site.user("ann", *acls)
        await site.enforce()
        return ann.login.removeprefix("Bearer ")


@pytest.fixture(scope="module")
def site(module_path):
    (port,), (certificate, key) = free_ports(1), certify(module_path)
    settings, servers = blocks("operations/deployment.md", "Reverse proxy")
    settings = settings.removeprefix("[node]\n").replace("127.0.0.1:8081", "{address}")
    settings = settings.replace("ops.example.com", f"{HOST}:{port}")
    settings += f'http_allowed_origins = ["https://app.test:{port}"]\n'
    with gateway_nodes(module_path, settings) as nodes:
        for theirs, ours in {
            "127.0.0.1:8081": nodes.addresses[0],
            "listen 443": f"listen 127.0.0.1:{port}",
            "ops.example.com": HOST,
            "/etc/ssl/ops.pem": str(certificate),
            "/etc/ssl/ops.key": str(key),
        }.items():
            servers = servers.replace(theirs, ours)
        with ThreadPoolExecutor() as pool:  # Playwright runs a loop in this thread
            token = pool.submit(asyncio.run, fill(nodes)).result()
        url = f"https://{HOST}:{port}/aegis/"
        yield SimpleNamespace(nodes=nodes, servers=servers, port=port, url=url, token=token)


@pytest.fixture
def page(browser, site, tmp_path, request):
    """With the parameter "strip", nginx takes the prefix off, and sends its upstream's name."""
    servers, faults = site.servers, []
    if getattr(request, "param", "") == "strip":
        servers = servers.replace("//aegis;", "//aegis/;").replace("proxy_set_header Host", "#")
    login = {"username": "ann", "password": site.token}  # for scripts that use the API
    with (
        nginx(tmp_path, servers, site.port),
        browser.new_context(
            base_url=site.url, ignore_https_errors=True, http_credentials=login
        ) as context,
    ):
        context.set_default_timeout(WAIT_MAX_S * 1000)
        page = context.new_page()
        page.on("pageerror", lambda error: faults.append(error.stack))
        page.goto("./")
        sign_in(page, "ann", site.token)
        see(page, "ann", ".account")
        yield page
    assert not faults


@pytest.fixture
def engine(site):
    with StreamingEngine.connect(site.nodes.bootstrap, request_timeout=60) as connected:
        yield connected


def test_a_topic_is_created_used_altered_and_deleted_under_acls(page, site, engine):
    page.goto("./")
    page.get_by_role("link", name="All topics").click()
    press(page, "Create topic")
    page.get_by_label("Name").fill("theirs")
    press(page, "Create")
    see(page, "lacks the permission create", "dialog")
    page.get_by_label("Name").fill("team.a")
    page.get_by_label(re.compile("^Retention")).fill("36h")
    press(page, "Create")
    page.get_by_role("link", name="Live tail").click()
    assert page.url == f"{site.url}ui/topics/team.a?tab=tail"
    page.locator(".badge", has_text="Live").wait_for()
    press(page, "Publish")
    page.locator("textarea").first.fill('"through nginx"')
    press(page, "Send")
    see(page, "through nginx")

    press(page, "Edit settings")
    page.get_by_label("Partitions").fill("3")
    press(page, "Save")
    see(page, "Changed team.a", ".toasts")
    topic = engine.describe_topic("team.a")
    assert (topic.partitions, topic.settings.retention_ms) == (3, 36 * 3_600_000)

    press(page, "Delete topic")
    page.get_by_label("Type its name").fill("team.b")
    press(page, "Delete")
    see(page, "That is not team.a", "dialog")
    page.get_by_label("Type its name").fill("team.a")
    press(page, "Delete")
    page.get_by_role("link", name="orders").click()
    see(page, "Live tail")
    assert not page.get_by_role("button", name=re.compile("Delete|Edit settings")).count()
    assert "team.a" not in engine.list_topics()


@pytest.mark.parametrize(
    ("page", "group"), [("keep", GROUPS[0]), ("strip", GROUPS[1])], indirect=["page"]
)
def test_a_group_is_plotted_and_is_reset_after_a_preview(page, engine, group):
    page.goto("ui/groups")
    page.get_by_role("link", name=group, exact=True).click()
    page.get_by_role("img", name="Lag in the last hour, at most 7").wait_for()
    page.goto("about:blank")
    opened_ms = page.evaluate("Date.now()")
    with page.expect_response(re.compile(r"/rates\?")) as first:
        page.go_back()
    assert first.value.json()["points"][0]["time_ms"] < opened_ms
    press(page, "Reset offsets")
    page.get_by_role("combobox", name="Reset to").select_option("An offset")
    page.get_by_role("textbox", name="Offset").fill("5")
    press(page, "Preview")
    see(page, "skips 5", "dialog")
    assert engine.group(group).positions() == {("orders", 0): 0}
    press(page, "Reset")
    see(page, "Reset the offsets", ".toasts")
    assert engine.group(group).positions() == {("orders", 0): 5}


def test_only_an_allowed_origin_reads_and_writes(page, site, engine):
    attempt = """([url, token]) => Promise.all([{}, {method: "POST", body: '{"payload": 1}'}].map(
        (options) => fetch(`${url}topics/team.c${options.body ? "/messages" : ""}`,
            {...options, headers: {Authorization: `Bearer ${token}`}},
        ).then((answer) => answer.status, () => "refused")))"""
    engine.create_topic("team.c")
    for host, outcome in (("app.test", 200), ("other.test", "refused")):
        page.goto(f"https://{host}:{site.port}/a-page-of-nginx")
        assert page.evaluate(attempt, [site.url, site.token]) == [outcome] * 2
    assert len(engine.history("team.c", 10)) == 1
    assert page.goto(f"https://other.test:{site.port}/aegis/ui/").status == 403


@pytest.mark.release
def test_the_forms_are_accessible(page, engine):
    engine.create_topic("team.b")
    page.add_init_script(path=AXE)
    for address, *buttons, text in (
        ("topics", "Create topic", "Cleanup"),
        ("topics/team.b", "Edit settings", "Cleanup"),
        ("topics/team.b", "Delete topic", "undone"),
        ("groups/@..", "Reset offsets", "Preview", "New offset"),
    ):
        page.goto(f"ui/{address}")
        for button in buttons:
            press(page, button)
        see(page, text, "dialog")
        assert faults_of(page) == []


@pytest.mark.release
def test_the_follower_of_the_manual_misses_nothing_through_a_restart(page, site, engine):
    (script,) = blocks("reference/http.md", "Server-Sent Events")
    page.goto("topics")
    start = 'follow("topics/orders/messages?from=earliest", (it) => seen.push(it.payload))'
    page.evaluate(f"() => {{ {script}; window.seen = []; {start} }}")
    page.wait_for_function("seen.length === 7")
    with page.expect_response(lambda answer: answer.status == 502):
        site.nodes.down()
    site.nodes.up()
    engine.publish("orders", 7)
    page.wait_for_function("seen.includes(7)")
    assert page.evaluate("seen") == list(range(8))
