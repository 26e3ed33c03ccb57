"""The dashboard in real Chromium. All tests share one cluster, so they are in one module."""

from __future__ import annotations

import asyncio
import csv
import json
import re
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from aegis_cluster import TaskQueue, sync
from aegis_cluster.backup.create import create_backup
from aegis_cluster.sync import (
    MaterializedView,
    StreamingEngine,
    StreamProcessor,
)
from tests.browser.samples import BIG, HOSTILE, MARKUP, VIEWS, post
from tests.needs import AXE, needs_browser
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = needs_browser

VIOLATIONS = """async () => (await axe.run({resultTypes: ["violations"]})).violations
    .filter(({impact}) => ["serious", "critical"].includes(impact))
    .map(({id, nodes}) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`)"""


@pytest.fixture
def engine(cluster):
    with StreamingEngine.connect(cluster.bootstrap, request_timeout=60) as connected:
        yield connected


def see(page, text, where="main"):
    page.locator(where).get_by_text(text).locator("visible=true").first.wait_for()


def press(page, name):
    page.get_by_role("button", name=name, exact=True).last.click()


def downloaded(page, button):
    with page.expect_download() as download:
        press(page, button)
    return download.value.path().read_text()


def faults_of(page):
    """What is wrong with the page as it is: in the light on a desk, and in the dark on a phone."""
    faults = []
    for scheme, width in (("light", 1280), ("dark", 360)):
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": 800})
        faults += page.evaluate(VIOLATIONS)
        if page.evaluate("document.documentElement.scrollWidth") > width:
            faults.append(f"scrolls sideways at {width}")
    page.set_viewport_size({"width": 1280, "height": 800})
    if page.locator("img[src=x]").count() or re.search("[\x1b\u202e]", page.inner_text("html")):
        faults.append("hostile text is not shown as text")
    return faults


@pytest.mark.parametrize(
    "address",
    [
        pytest.param(view, marks=pytest.mark.release if n % 8 else ())
        for n, view in enumerate(VIEWS)
    ],
    ids=lambda address: address[:40] or "overview",
)
def test_every_view_is_accessible_fits_a_phone_and_keeps_text_as_text(page, address):
    page.add_init_script(path=AXE)
    page.goto(address or "./")
    see(page, VIEWS[address])
    if page.locator(".toggle").count():
        page.locator(".toggle").last.click()
    assert faults_of(page) == []


def test_the_form_of_a_message_is_accessible_too(page):
    page.add_init_script(path=AXE)
    page.goto("topics/orders/0/0")
    see(page, str(BIG))
    press(page, "Edit and send again")
    assert faults_of(page) == []


def test_a_materialized_view_has_its_query_its_rows_and_its_freshness(
    page, cluster, engine, tmp_path
):
    app = StreamProcessor(engine, "notes", state_dir=tmp_path)
    app.sql("SELECT note, count(*) AS n FROM orders GROUP BY 1", name="by_note")
    page.add_init_script(path=AXE)
    with app.start():
        MaterializedView(engine, "by_note").wait()
        page.goto("views")
        see(page, "Fresh")
        page.get_by_role("link", name="notes.by_note").click()
        for text in ("FROM orders GROUP BY 1", "Records behind", MARKUP, "plain"):
            see(page, text)
        assert faults_of(page) == []
    command = "stream", "remove", "notes", "--yes", "--bootstrap", cluster.bootstrap
    subprocess.run([sys.executable, "-m", "aegis_cluster", *command], check=True)


def test_a_task_is_found_by_its_id_and_cancelled(page, engine):
    task = engine.enqueue("reports", "next month", id="a/b?c", delay="1h")
    page.goto("tasks")
    page.get_by_role("searchbox", name="The ID of a task").fill(task.id)
    press(page, "Find the task")
    see(page, "1 task")
    press(page, "Details")
    press(page, "Cancel this task")
    press(page, "Cancel the task")
    see(page, "The task is cancelled.", ".toasts")
    assert task.status().state == "cancelled"
    page.goto("tasks/reports?state=failed")
    see(page, "KeyError")
    press(page, "Details")
    see(page, "in build")  # the traceback


def test_a_workflow_shows_its_timeline_and_gets_a_signal(page, engine):
    tasks = TaskQueue("approvals", engine=engine)

    @tasks.workflow
    def approve() -> int:
        job = tasks.current_blocking_job
        job.step(MARKUP, str, MARKUP)
        return job.wait_for("answer", timeout="3d")

    with sync.Background(engine, tasks):
        run = approve.enqueue_blocking()
        wait_until(lambda: run.status().waiting_reason, "it waits")
        page.add_init_script(path=AXE)
        page.goto("tasks/approvals")
        press(page, "Details")
        for text in ("It waits for the signal 'answer'.", MARKUP, "Until"):
            see(page, text)
        assert faults_of(page) == []
        press(page, "Send a signal")
        page.get_by_label("Value as JSON").fill(str(2**62 + 1))
        press(page, "Send the signal")
        see(page, "The signal is stored.", ".toasts")
        assert run.result(WAIT_MAX_S) == 2**62 + 1
    engine.delete_topic("approvals")


def test_tasks_are_shown_and_filtered_by_function(page, engine):
    engine.create_topic("billing")
    with engine.persistent_subscription("billing", "billers") as queue:
        engine.enqueue("billing", {}, headers={"function": "charge"})
        next(queue).ack()
    for function in ("charge", "refund", MARKUP):
        engine.enqueue("billing", {}, headers={"function": function})
    page.add_init_script(path=AXE)
    page.goto("tasks/billing?state=waiting")
    see(page, "refund")
    assert faults_of(page) == []
    page.get_by_label("Function", exact=True).fill("charge")
    page.keyboard.press("Enter")
    page.locator("main").get_by_text("refund").wait_for(state="detached")
    see(page, "1 task")
    page.goto("tasks/billing?tab=functions")
    for text in ("charge", "refund", MARKUP):
        see(page, text)
    assert faults_of(page) == []
    engine.delete_topic("billing")


def test_a_queue_is_paused_repaired_and_purged(page, engine):
    engine.create_topic("exports")
    with engine.persistent_subscription("exports", "exporters") as queue:
        failed = engine.enqueue("exports", "fails")
        next(queue).nack(retry=False)
    engine.enqueue_many("exports", range(3), ["a", "a", "b"])
    page.goto("queues/exports/exporters?tab=tasks&state=failed")
    for button, action, said in (
        ("Pause", "Pause the queue", "The queue is paused."),
        ("Resume", "Resume the queue", "The queue is resumed."),
        ("Details", None, None),
        ("Retry this task", "Retry the task", "The task runs again."),
        ("Cancel by key", "Cancel the tasks", "2 tasks cancelled."),
        ("Purge", "Purge the queue", "2 messages dropped."),
    ):
        press(page, button)
        if button == "Cancel by key":
            page.get_by_role("textbox", name="Key").fill("a")
        if action:
            press(page, action)
            see(page, said, ".toasts")
    assert failed.status().state == "cancelled"
    engine.delete_topic("exports")


def test_a_dead_letter_is_found_changed_and_sent_again(page, engine):
    page.goto("queues/mails/mailers")
    see(page, "2 letters")
    page.get_by_role("searchbox").fill("no address in ann")
    see(page, "1 letter")
    press(page, "Details")
    see(page, "in fail")  # the traceback
    press(page, "Edit and send again")
    payload = page.get_by_role("textbox", name="Payload")
    mended = payload.input_value().replace("ann.example", "ann@example")
    payload.fill(mended + ",")
    press(page, "Send")
    page.locator("dialog").get_by_role("alert").wait_for()
    payload.fill(mended)
    press(page, "Send")
    see(page, "mails 0/2", ".toasts")
    mail = engine.history("mails", 1)[0]
    assert (mail.key, mail.payload) == ("ann", {"to": "ann@example.org", "id": BIG})
    assert not mail.headers


def test_json_of_kafkas_clients_is_searched_edited_and_exported_as_it_is_written(page, engine):
    data = b'{"2":19.90,"1":"old"}'
    engine.create_topic("written", partitions=1)
    engine.publish("written", data)
    page.goto("topics/written?field=3>5")
    see(page, "No message that was read has the field '3'")
    page.goto("topics/written?field=2>5")
    press(page, "Details")
    with page.expect_download() as saved:
        press(page, "Export")
    assert '"decoded":{"2": 19.90,"1": "old"}' in saved.value.path().read_text()
    press(page, "Edit and send again")
    payload = page.get_by_role("textbox", name="Payload")
    payload.fill(payload.input_value().replace("old", "new"))
    press(page, "Send")
    see(page, "written 0/1", ".toasts")
    assert engine.history("written", 1)[0].payload == data.replace(b"old", b"new")


def test_the_keyboard_finds_a_message_and_the_export_has_it_whole(page):
    page.goto("./")
    see(page, "Nodes up")
    page.keyboard.press("Control+k")
    page.keyboard.type("orders\n")
    see(page, "3 messages found")
    page.keyboard.type("/onerror\n")
    see(page, "2 messages found")
    page.reload()
    see(page, "2 messages found")
    text = downloaded(page, "Export")
    assert not re.search("[\x1b\u202e]", text)
    first = json.loads(text.splitlines()[0])
    assert (first["key"], first["payload"]) == (HOSTILE, {"note": HOSTILE, "id": BIG})


def test_a_time_is_searched_in_the_zone_in_which_it_is_shown(page):
    page.goto("topics/orders")
    see(page, "3 messages found")
    page.goto(f"topics/orders?from={page.locator('time').last.inner_text()}")
    see(page, "3 messages found")


def test_a_tail_says_how_many_it_has_passed_over(page, cluster, engine):
    engine.create_topic("burst", partitions=1)
    page.goto("topics/burst?tab=tail")
    see(page, "Live", ".badge")
    post(f"http://{cluster.addresses[0]}/topics/burst/messages", [{"payload": "one of many"}] * 130)
    for text in ("30 skipped", "100 messages", "one of many"):
        see(page, text)


def test_a_backup_is_shown_while_it_runs(page, engine, tmp_path, monkeypatch):
    seen = threading.Event()

    async def when_seen(*arguments, **options):
        await asyncio.to_thread(seen.wait)
        return await create_backup(*arguments, **options)

    monkeypatch.setattr("aegis_cluster.backup.create.create_backup", when_seen)
    with ThreadPoolExecutor() as pool:
        backup = pool.submit(engine.backup, tmp_path / "backups")
        try:
            page.goto("work")
            see(page, socket.gethostname(), "table")
        finally:
            seen.set()
        backup.result()
    see(page, "No backup is running")
    see(page, re.compile(r"^[\d.]+ (s|min) ago$"), ".figures")


def test_forms_name_the_queues_of_a_topic_and_demand_units(page):
    page.goto("topics/mails")
    see(page, "Offsets", ".figures")
    press(page, "Delete topic")
    see(page, "1 queue with all waiting and parked tasks: mailers", "dialog")
    press(page, "Close")
    press(page, "Edit settings")
    page.get_by_label(re.compile("^Size of each partition")).fill("10")
    press(page, "Save")
    see(page, "needs a unit", "dialog")


def test_sql_takes_types_and_shows_remarks_and_plans(page):
    page.goto("sql")
    page.get_by_label("Query").fill("EXPLAIN ANALYZE SELECT max(note), max(id) FROM orders")
    page.get_by_label("Column types").fill("id=DECIMAL(30,2), note=DATE")
    page.keyboard.press("Enter")
    see(page, "became NULL", ".notice.warn")
    see(page, "max", ".result pre")


def test_sql_shows_errors_and_exact_rows_and_exports_no_formula(page):
    page.add_init_script(path=AXE)
    page.goto("sql")
    page.get_by_label("Query").fill(f'SELECT "{MARKUP}" FROM orders')
    page.keyboard.press("Control+Enter")
    see(page, MARKUP, "[role=alert]")
    page.get_by_label("Query").fill("SELECT note, id FROM orders WHERE id > 7")
    page.keyboard.press("Control+Enter")
    see(page, str(BIG))
    assert faults_of(page) == []
    rows = list(csv.reader(downloaded(page, "CSV").splitlines()))
    assert rows[1][0].startswith(f"'={MARKUP}")
    assert rows[1][1] == str(BIG)


def test_a_page_of_another_origin_can_neither_read_nor_change(page, cluster, engine, tmp_path):
    attempt = """async (door) => {
        const body = '{"payload": 1}', tried = (work) => work.then(() => "read", () => "refused");
        const events = new EventSource(`${door}/topics/orders/messages?from=earliest`);
        const heard = new Promise((yes, no) => [events.onmessage, events.onerror] = [yes, no]);
        const reads = [tried(heard), tried(fetch(`${door}/ui/api/topics`))];
        for (const route of ["/ui/api/topics/orders/messages", "/topics/orders/messages"])
            await tried(fetch(door + route, {method: "POST", mode: "no-cors", body}));
        return Promise.all(reads);
    }"""
    door = f"http://{cluster.addresses[0]}"
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as other:
        threading.Thread(target=other.serve_forever).start()
        try:
            page.goto(f"http://127.0.0.1:{other.server_port}/")
            assert page.evaluate(attempt, door) == ["refused", "refused"]
        finally:
            other.shutdown()
    assert len(engine.history("orders", 10)) == 3


def test_aegis_ui_needs_its_link_and_the_page_shows_when_it_has_ended(page, cluster):
    arguments = ("--no-browser", "--port", "0", "--bootstrap", cluster.bootstrap)
    with cluster.start("ui", *arguments) as server:
        try:
            link = server.stdout.readline().decode().strip()
            page.goto(link.partition("#")[0])
            see(page, "Open the link")
            page.goto(link)
            see(page, "3 of 3")
            assert "secret" not in page.url
        finally:
            server.terminate()
    see(page, "The connection to the server is lost", ".banner")


def test_a_kill_and_the_recovery_appear_and_followers_miss_nothing(page, cluster, engine):
    def publish(start):
        engine.publish_many("ticks", list(range(start, start + 50)))

    def seconds_until(text):
        begun = time.monotonic()
        page.get_by_text(text).wait_for()
        return time.monotonic() - begun

    engine.create_topic("ticks", partitions=3)
    # These read from the node that is killed, so they lose their connection and their leaders.
    reader = page.context.new_page()
    reader.goto(f"http://{cluster.addresses[2]}/ui/topics/ticks?tab=tail")
    see(reader, "Live", ".badge")
    reader.evaluate("""() => new Promise((opened) => {
        const events = new EventSource("/topics/ticks/messages?from=earliest");
        window.ticks = [];
        events.onmessage = ({data}) => ticks.push(JSON.parse(data).payload);
        events.onopen = opened;
    })""")
    page.goto("./")
    see(page, "3 of 3")
    publish(0)
    see(reader, "50 messages")

    for process in cluster.processes("node-3"):
        process.kill()
    kill_s = seconds_until("1 node down")
    publish(50)
    cluster.up()
    recovery_s = seconds_until("3 of 3")
    publish(100)
    print(f"Shown: the kill after {kill_s:.2f} s, the recovery after {recovery_s:.2f} s")  # noqa: T201

    see(reader, "150 messages")
    all_ticks = """() => new Promise(function look(done) {
        ticks.length < 150 ? setTimeout(look, 20, done) : done(ticks);
    })"""
    assert sorted(reader.evaluate(all_ticks)) == list(range(150))
