"""The dashboard of a cluster with keys, in real Chromium: sessions, rights, forms and truth."""

from __future__ import annotations

import re
import threading
import time
from types import SimpleNamespace

import pytest

from aegis_cluster import ClientKeys, Message, TaskQueue, sync
from aegis_cluster.client.tasks.functions import PAGE
from aegis_cluster.http.sessions import SESSION_S
from tests.browser.test_dashboard import faults_of, press, see
from tests.needs import AXE, needs_browser
from tests.security.listeners import Secured
from tests.security.test_closed import Site
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = needs_browser

PASSWORD = "sésame: open"
ACTIONS = re.compile("Pause|Purge|Cancel|Retry|Dismiss|Replay|Send|Publish|Edit|Delete|Create")


@pytest.fixture(scope="module")
def site(module_path):
    with Site(module_path / "cluster") as site:
        store, port = module_path / "store", site.base + 60
        store.mkdir()
        site.run(
            f"cluster up --nodes 1 --secure --base-port {site.base} --ui --http-port {port}"
            f" --remote-storage {store}"
        )
        aegis = Secured(site.directory, []).aegis
        aegis("keys new vic")
        (site.path / "vic.pub").rename(site.path / "nodes/keys/clients/vic.pub")
        for user in ("ann --admin", "vic --viewer --topic jobs", "bob --monitor"):
            aegis(f"user add {user}", PASSWORD)
        yield SimpleNamespace(
            run=aegis,
            start=site.directory.start,
            path=site.path,
            store=store,
            url=f"http://127.0.0.1:{port}/ui/",
            bootstrap=f"127.0.0.1:{site.base + 101}",
        )


@pytest.fixture(scope="module")
def engine(site):
    keys = ClientKeys(site.path / "nodes/keys/client.key", servers=site.path / "nodes/keys/peers")
    with sync.StreamingEngine.connect(site.bootstrap, request_timeout=60, keys=keys) as connected:
        yield connected


@pytest.fixture
def visitor(browser, site):
    faults = []
    with browser.new_context(base_url=site.url) as context:
        context.set_default_timeout(WAIT_MAX_S * 1000)
        page = context.new_page()
        page.on("pageerror", lambda error: faults.append(error.stack))
        page.add_init_script(path=AXE)
        yield page
    assert not faults


def sign_in(page, name, password=PASSWORD):
    page.get_by_label("Name").fill(name)
    page.get_by_label("Password").fill(password)
    press(page, "Sign in")


def sign_out(page):
    press(page, "Sign out")
    page.get_by_role("heading", name="Sign in").wait_for()


def signed_in(page, name):
    page.goto("./")
    sign_in(page, name)
    see(page, name, ".account")
    return page


@pytest.fixture
def page(visitor):
    return signed_in(visitor, "ann")


def lose_first_reply(page, url):
    """Let the server act on the next such request, and the page get no answer."""
    page.route(url, lambda route: (route.fetch(), route.abort()), times=1)


def row(page, text):
    return page.locator("tr:not(.details)", has_text=text)


def test_a_user_signs_in_and_out_and_the_old_session_is_worthless(visitor, site):
    page = visitor
    page.goto("topics")
    sign_in(page, "ann", "wrong")
    see(page, "is wrong")
    assert faults_of(page) == []
    sign_in(page, "ann")
    see(page, "Create topic")
    (cookie,) = page.context.cookies()
    assert (cookie["httpOnly"], cookie["sameSite"]) == (True, "Strict")
    assert 0 < cookie["expires"] - time.time() <= SESSION_S
    # Any other port of this host gets the cookie too.
    assert page.request.get("api/topics").status == 401
    proof = page.evaluate("localStorage['aegis.session']")
    copied = {"aegis-session": proof, "cookie": f"{cookie['name']}={cookie['value']}"}
    assert page.request.get("api/topics", headers=copied).status == 200
    sign_out(page)
    assert page.request.get("api/topics", headers=copied).status == 401


def test_an_open_page_is_cleared_when_its_session_ends(visitor, site):
    site.run("user add eve --monitor", PASSWORD)
    page = signed_in(visitor, "eve")
    see(page, "Nodes up")
    site.run("user remove eve")
    page.get_by_label("Password").wait_for()
    assert "Nodes up" not in page.inner_text("body")


def test_the_overview_has_the_verdict_of_the_status_command(page, site, engine):
    see(page, "All is well", ".state")
    engine.create_topic("archive", partitions=1, local_retention="1s")
    away = site.store.rename(site.store.with_name("away"))
    site.store.touch()
    try:
        engine.publish_many("archive", [bytes(1_000)] * 50)
        see(page, re.compile("remote storage", re.IGNORECASE), ".notice")
        see(page, "Needs attention", ".state")
        first, report = site.run("cluster status").splitlines()[:2]
        see(page, first)
        see(page, report[:40])
    finally:
        site.store.unlink()
        away.rename(site.store)
        engine.delete_topic("archive")


def test_a_signal_is_checked_and_counts_once_if_its_reply_is_lost(page, engine):
    tasks = TaskQueue("votes", engine=engine)

    @tasks.workflow
    def count() -> list:
        job = tasks.current_blocking_job
        return [job.wait_for("vote"), job.wait_for("vote")]

    with sync.Background(engine, tasks):
        run = count.enqueue_blocking()
        wait_until(lambda: run.status().waiting_reason, "it waits")
        page.goto("tasks/votes")
        press(page, "Details")
        press(page, "Send a signal")
        page.get_by_label("Name").fill(" vote ")
        press(page, "Send the signal")  # without a value
        assert page.locator("dialog textarea:invalid").count() == 1
        page.get_by_label("Value as JSON").fill('"first"')
        lose_first_reply(page, "**/signal")
        press(page, "Send the signal")
        see(page, "It may have been done", "dialog")
        press(page, "Send the signal")
        see(page, "The signal is stored.", ".toasts")
        run.signal("vote", "second")
        assert run.result(WAIT_MAX_S) == ["first", "second"]


def test_a_purge_that_is_sent_again_spares_what_has_arrived_since(page, engine):
    engine.create_topic("exports")
    with engine.persistent_subscription("exports", "exporters"):
        engine.enqueue_many("exports", range(3))
    page.goto("queues/exports/exporters")
    press(page, "Purge")
    lose_first_reply(page, "**/purge")
    press(page, "Purge the queue")
    see(page, "It may have been done", "dialog")
    newer = engine.enqueue("exports", "newer")
    press(page, "Purge the queue")
    see(page, "3 messages dropped.", ".toasts")
    assert newer.status().state == "waiting"


def test_a_rare_function_is_counted_beside_a_frequent_one_and_found_by_a_part(page, engine):
    engine.create_topic("billing")
    with engine.persistent_subscription("billing", "billers"):
        for function, number in (("shop.refund", 3), ("shop.charge", PAGE + 5)):
            call = Message(payload={}, headers={"function": function})
            engine.enqueue_many("billing", [call] * number)
    page.goto("tasks/billing?tab=functions")
    for function, number in (("shop.refund", "3"), ("shop.charge", f"{PAGE + 5:,}")):
        row(page, function).get_by_role("link", name=number, exact=True).wait_for()
    assert faults_of(page) == []
    page.goto("tasks/billing")
    page.get_by_label("Function", exact=True).fill("Refu")
    page.keyboard.press("Enter")
    see(page, "3 tasks")


def test_a_timeline_has_true_states_and_whole_results(page, engine):
    tasks = TaskQueue("trips", engine=engine, max_deliveries=1, concurrency=4)
    may_end = threading.Event()

    @tasks.task
    def pack() -> None:
        may_end.wait(WAIT_MAX_S)

    @tasks.workflow
    def travel() -> None:
        job = tasks.current_blocking_job
        job.step("plan", lambda: "x" * 30_000 + "the end")
        job.spawn("luggage", pack)
        job.wait_for("ticket")

    @tasks.workflow
    def stumble() -> None:
        job = tasks.current_blocking_job
        job.step("first", int)
        job.step("second", lambda: may_end.wait(WAIT_MAX_S) / 0)

    def expect(run, *lines):
        page.goto(f"tasks/trips?q={run.id}")
        press(page, "Details")
        for name, state in lines:
            row(page, name).locator(".badge", has_text=state).last.wait_for()

    with sync.Background(engine, tasks):
        try:
            trip, fall = travel.enqueue_blocking(), stumble.enqueue_blocking()
            expect(trip, ("plan", "Done"), ("luggage", "Running"), ("ticket", "Waiting"))
            row(page, "plan").get_by_role("button").click()
            see(page, "the end", "pre")
            assert faults_of(page) == []
            expect(fall, ("first", "Done"), ("second", "Running"))
            trip.cancel()
            expect(trip, ("luggage", "Cancelled"), ("ticket", "Cancelled"))
        finally:
            may_end.set()
        fall.wait(WAIT_MAX_S)
        expect(fall, ("Attempt 1", "Failed"))


def test_lists_follow_a_publish_and_a_retry(page, engine):
    engine.create_topic("notes")
    page.goto("topics/notes")
    see(page, "No messages")
    press(page, "Publish")
    page.get_by_role("textbox", name="Payload").fill('"' + "x" * 2_048 + '"')
    press(page, "Send")
    see(page, "1 message found")
    see(page, re.compile(r"^2\.\d KB$"), ".figures")

    with engine.persistent_subscription("notes", "readers", start="latest") as queue:
        engine.enqueue("notes", "work")
        next(queue).nack(retry=False)
        page.goto("queues")
        page.get_by_role("columnheader", name="Failed").wait_for()
        page.goto("tasks/notes")
        for button in ("Details", "Retry this task", "Retry the task"):
            press(page, button)
        see(page, "The task runs again.", ".toasts")
        next(queue).ack()
        see(page, "Succeeded", "td")


@pytest.fixture(scope="module")
def jobs(engine):
    engine.create_topic("jobs")
    with engine.persistent_subscription("jobs", "q") as queue:
        engine.enqueue("jobs", "fails")
        next(queue).nack(retry=False)
    engine.publish("jobs", "later", delay="1h")


def actions_offered(page, root):
    offered = set()
    for address, text in {
        "topics": "jobs",
        "topics/jobs": "1 message found",
        "tasks/jobs": "1 task",
        "queues/jobs/q": "1 letter",
        "later/jobs": "1 message",
    }.items():
        page.goto(root + address)
        see(page, text)
        if address != "topics":
            press(page, "Details")
        offered |= {name.strip() for name in page.locator("main button").all_inner_texts()}
    return set(filter(ACTIONS.match, offered))


@pytest.mark.release
def test_only_what_a_user_may_do_is_offered(page, site, jobs):
    expected = {"Publish", "Purge", "Pause", "Replay", "Retry this task", "Cancel this message"}
    assert actions_offered(page, site.url) > expected
    sign_out(page)
    assert actions_offered(signed_in(page, "vic"), site.url) == set()
    sign_out(page)
    signed_in(page, "bob").goto("topics/jobs")
    see(page, "Groups")
    assert "Live tail" not in page.inner_text("main")


@pytest.mark.release
def test_aegis_ui_offers_what_its_key_may_do_and_keeps_no_secret(visitor, site, jobs):
    page = visitor
    keys = "--client-key", "vic.key", "--server-keys", "nodes/keys/peers"
    arguments = "--no-browser", "--port", "0", *keys
    with site.start("ui", *arguments) as server:
        try:
            link = server.stdout.readline().decode().strip()
            root, _, secret = link.partition("#secret=")
            assert secret, server.stderr.read()
            page.goto(link)
            see(page, "Sign out", ".account")
            assert secret not in str(page.context.storage_state())
            assert actions_offered(page, root) == set()
            sign_out(page)
            see(page, "Open the link")
        finally:
            server.terminate()
