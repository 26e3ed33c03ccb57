"""The recipes in examples/ do what they say: people copy them.

The other examples are run by tests/pages/test_programs.py.
"""

from __future__ import annotations

import http.client
import importlib.util
import json
import os
import signal
import socket
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Checkpoint, sync
from tests.pages.blocks import ROOT, run
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path
    from types import ModuleType

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]


def example(name: str) -> ModuleType:
    """Import an example, which belongs to no package."""
    spec = importlib.util.spec_from_file_location(name, ROOT / "examples" / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


SENT = "sent to ann@example.org\n"
GIVEN_UP = "given up: {'to': 'nobody'} 3\n"
TRIES = "".join(f"try {number}: 'nobody' is not an address\n" for number in (1, 2, 3))
WINDS = "airport\nEWR    10.4\nJFK    13.8\nName: wind, dtype: float64\n"


@pytest.mark.parametrize(
    ("name", "first", "second"),
    [
        ("into_sql", "Oslo 250\nRome 250\n", "Oslo 500\nRome 500\n"),
        ("retries", f"{SENT}{TRIES}{GIVEN_UP}", f"{SENT}{TRIES}{GIVEN_UP * 2}"),
        ("with_pandas", WINDS, WINDS),
    ],
)
def test_a_recipe_runs_twice(name: str, first: str, second: str, tmp_path: Path) -> None:
    if name == "with_pandas":
        pytest.importorskip("pandas")
    command = [sys.executable, str(ROOT / "examples" / f"{name}.py")]
    assert run(command, tmp_path) == first
    assert run(command, tmp_path) == second


def test_the_rows_of_a_frame_keep_their_digits() -> None:
    pd = pytest.importorskip("pandas")
    times = pd.to_datetime([1_000_000_001, None], utc=True)
    columns = {"real": [4.2e-11, None], 7: pd.array([2**62 + 1, None]), "list": [[0.1], []]}
    assert example("with_pandas").rows_of(pd.DataFrame(columns, index=times.rename("at"))) == [
        {
            "at": "1970-01-01T00:00:01.000000001+00:00",
            "real": 4.2e-11,
            "7": 2**62 + 1,
            "list": [0.1],
        },
        {"at": None, "real": None, "7": None, "list": []},
    ]


# ---- into_sql.py


class Killed(Exception):
    pass


def test_a_sale_counts_once_although_its_batch_comes_again(tmp_path: Path, request) -> None:
    """A worker dies after the database has the batch, and before the group commits it."""
    into_sql = example("into_sql")
    db = sqlite3.connect(":memory:")
    request.addfinalizer(db.close)
    db.executescript(into_sql.SCHEMA)
    batches = []
    with sync.StreamingEngine.open(tmp_path, request_timeout=60) as engine:
        engine.create_topic("sales")
        for dies in (True, False):
            engine.publish_many("sales", [{"shop": "Oslo", "amount": 1}] * 10)
            try:
                with engine.subscribe("sales", start="earliest", group="sums") as sales:
                    while sum(len(batch) for batch in batches) < (10 if dies else 30):
                        batch = sales.poll_batch(timeout=30)
                        assert batch is not None
                        into_sql.count(db, batch, sales.checkpoint)
                        batches.append(batch)
                    if dies:
                        raise Killed
            except Killed:
                pass
    assert [batch.offsets[0] for batch in batches].count(0) == 2
    assert db.execute("SELECT * FROM sums").fetchall() == [("Oslo", 20)]

    into_sql.count(db, batches[0], Checkpoint.of({0: 10}))  # from a worker that was replaced
    assert db.execute("SELECT * FROM sums").fetchall() == [("Oslo", 20)]
    assert Checkpoint.of(*db.execute("SELECT checkpoint FROM counted").fetchone()).offsets == {
        0: 20
    }


# ---- web_events.py


@contextmanager
def web_application(directory: Path, *, by_uvicorn: bool = False) -> Iterator[int]:
    """Run the example until the end of the block, and yield its port."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port: int = free.getsockname()[1]
    command = [sys.executable, str(ROOT / "examples" / "web_events.py"), str(port)]
    if by_uvicorn:
        command[1:2] = [
            "-m",
            "uvicorn",
            "web_events:app",
            f"--app-dir={ROOT / 'examples'}",
            "--port",
        ]
    with subprocess.Popen(command, cwd=directory) as process:
        try:
            wait_until(lambda: process.poll() is not None or answers(port), "for the server")
            yield port
            process.terminate()
            assert process.wait(60) in (0, -signal.SIGTERM)
        finally:
            process.kill()


def answers(port: int) -> bool:
    with socket.socket() as link:
        return link.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def ask(port: int, method: str, path: str, **more: Any) -> Iterator[http.client.HTTPResponse]:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as link:
        link.request(method, path, **more)
        with link.getresponse() as answer:
            yield answer


def next_event(stream: http.client.HTTPResponse) -> dict[str, str]:
    """Read the fields of the next event, as a browser does."""
    fields = {}
    while line := stream.readline().decode().rstrip("\n"):
        name, _, content = line.partition(": ")
        fields[name] = content
    return fields


def test_a_browser_gets_every_order_although_the_application_restarts(tmp_path: Path) -> None:
    pytest.importorskip("starlette")
    pytest.importorskip("uvicorn")
    with ExitStack() as browsers, web_application(tmp_path, by_uvicorn=True) as port:
        browser = browsers.enter_context(ask(port, "GET", "/events"))  # open while the server stops
        first = next_event(browser)
        assert first == {"id": "0:0"}
        for number in range(3):
            with ask(port, "POST", "/orders", body=json.dumps({"number": number})) as answer:
                assert (answer.status, json.load(answer)) == (201, {"order": number})
        seen = next_event(browser)
        assert seen["data"] == '{"number": 0}'
    with web_application(tmp_path) as port:
        for last, wanted in ((seen["id"], [1, 2]), (first["id"], [0, 1, 2])):
            with ask(port, "GET", "/events", headers={"Last-Event-ID": last}) as browser:
                next_event(browser)
                assert [json.loads(next_event(browser)["data"])["number"] for _ in wanted] == wanted
        with ask(port, "GET", "/events", headers={"Last-Event-ID": "0:9"}) as browser:
            assert browser.status == 410


# ---- test_with_engine.py


def test_the_tests_with_an_engine_pass(tmp_path: Path) -> None:
    tests = str(ROOT / "examples" / "test_with_engine.py")
    options = ["-q", "-c", os.devnull, "--rootdir", str(tmp_path), "-p", "no:cacheprovider"]
    assert "2 passed" in run([sys.executable, "-m", "pytest", *options, tests], tmp_path)
