"""Invalid input and failures give a sentence and an exit code at the command line, no traceback."""

from __future__ import annotations

import gzip
import os
import random
import signal
import subprocess
import sys
import threading
import time
from typing import TYPE_CHECKING, Any

import psutil
import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, write_nodes
from tests.cluster_directory import ENVIRONMENT, Directory
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

CSV = "a,b\n1,2\n3,4\n"


@pytest.fixture(scope="module")
def directory(module_path: Path) -> Iterator[Directory]:
    """Start a cluster of one node with a topic `t`."""
    found = Directory(module_path, free_base_port())
    found.run("cluster", "up", "--nodes", "1", "--base-port", f"{found.base_port}")
    found.run("topic", "create", "t")
    yield found
    found.run("cluster", "down")


def said(directory: Directory, *arguments: str, code: int = 1, **options: Any) -> str:
    """Run a command that must fail, and return its error output, which holds no traceback."""
    with directory.start(*arguments, **{"stdin": subprocess.DEVNULL, **options}) as process:
        out, error = process.communicate(timeout=60)
    text = error.decode()
    assert process.returncode == code, (arguments, out, text)
    assert "Traceback" not in text
    assert "internal error" not in text
    assert text.strip()
    return text


# ---- files whose content does not match their name

BAD_FILES = {
    "latin.csv": ("a,b\né,2\n".encode("latin-1"), "--encoding cp1252"),
    "sheet.csv": (b"PK\x03\x04" + bytes(99), "Save a spreadsheet as CSV"),
    "binary.csv": (random.Random(1).randbytes(3_000), "not UTF-8"),
    "zeros.jsonl": (bytes(3_000), "line 1"),
    "cut.csv.gz": (gzip.compress(CSV.encode() * 999)[:60], "damaged or cut"),
    "no-gzip.csv.gz": (b"\x1f\x8bnonsense" * 9, "damaged or cut"),
    "wide.csv": (b"a,b\n1,2,3\n", "line 2"),
    "open.csv": (b'a,b\n1,"2\n', "line 2"),
    "broken.jsonl": (b'{"a": 1}\n{"a": \n', "line 2"),
    "large.txt": (b"x" * 2_000_000, "over the limit"),
}


@pytest.mark.parametrize("name", BAD_FILES)
def test_a_file_that_cannot_be_read_is_reported_with_the_reason(
    directory: Directory, name: str
) -> None:
    content, expected = BAD_FILES[name]
    (directory.path / name).write_bytes(content)
    text = said(directory, "publish", "t", "--file", name)
    assert expected in text
    assert "published" in text, "the message also says how many of the lines before were published"


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_standard_input_can_be_resumed_at_the_line_where_it_stopped(
    directory: Directory, pack: Callable[[bytes], bytes]
) -> None:
    topic = f"again-{pack.__name__}"
    directory.run("topic", "create", topic)
    publish = ("publish", topic, "--format", "csv")
    file = directory.path / "again.csv"
    file.write_bytes(pack(b"a;b\n1;2\n3\n5;6\n"))
    with file.open("rb") as incoming:
        assert "nothing from line 3 on" in said(directory, *publish, stdin=incoming)
    file.write_bytes(pack(b"a;b\n1;2\n3;4\n5;6\n"))
    with (
        file.open("rb") as incoming,
        directory.start(*publish, "--from-line", "3", stdin=incoming) as process,
    ):
        assert process.wait(60) == 0
    found = [message["payload"]["a"] for message in directory.consume(topic)]
    assert found == [1, 3, 5]


def test_a_directory_and_a_missing_file_are_refused_and_an_empty_device_is_read(
    directory: Directory,
) -> None:
    (directory.path / "folder.csv").mkdir()
    assert "directory" in said(directory, "publish", "t", "--file", "folder.csv")
    assert "No such file" in said(directory, "publish", "t", "--file", "none.csv")
    assert "published 0 records" in directory.run("publish", "t", "--file", os.devnull)


def test_a_fifo_is_read_until_its_writers_have_closed_it(directory: Directory) -> None:
    fifo = directory.path / "fifo.csv"
    os.mkfifo(fifo)
    writer = threading.Thread(target=lambda: fifo.write_text(CSV))
    writer.start()
    assert "published 2 records" in directory.run("publish", "t", "--file", "fifo.csv")
    writer.join(5)


# ---- arguments and settings


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (["consume", "none", "--count", "1"], 1, "no topic 'none'"),
        (["topic", "describe", "none"], 1, "none"),
        (["topic", "create", "t"], 1, "exists already"),
        (["topic", "create", "bad/name"], 1, "not a valid topic name"),
        (["topic", "create", "q", "--retention", "5"], 2, "retention"),
        (["topic", "create", "q", "--partitions", "99999999"], 1, "partitions"),
        (["topic", "create", "q", "--replication-factor", "5"], 1, "node"),
        (["consume", "t", "--from", "banana"], 2, "banana"),
        (["cluster", "status", "--bootstrap", "nonsense"], 2, "nonsense"),
        (["cluster", "kill", "node-9"], 2, "node-9"),
    ],
)
def test_invalid_arguments_are_refused_by_name(
    directory: Directory, arguments: list[str], code: int, expected: str
) -> None:
    assert expected in said(directory, *arguments, code=code)


def test_an_unknown_setting_is_named_in_files_and_in_the_environment(directory: Directory) -> None:
    file = directory.path / "aegis.toml"
    file.write_text("[streaming]\nmax_mesage_size = 1\n")
    try:
        assert "max_message_size" in said(directory, "topic", "list", code=2)
    finally:
        file.unlink()
    environment = {**ENVIRONMENT, "AEGIS_STREAMING__CONSUMER__MAX_POLL": "4"}
    process = subprocess.run(
        [sys.executable, "-m", "aegis_cluster.cli", "topic", "list"],
        cwd=directory.path,
        env=environment,
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert process.returncode == 2
    assert b"MAX_POLL" in process.stderr
    assert b"Traceback" not in process.stderr


@pytest.mark.parametrize("closed", [">&-", "2>&-", ">&- 2>&-"])
def test_closed_standard_streams_are_not_a_failure(closed: str) -> None:
    command = f'"{sys.executable}" -m aegis_cluster.cli completion bash {closed}'
    assert subprocess.run(command, shell=True, env=ENVIRONMENT, check=False).returncode == 0


# ---- failures in the code of users

MINE = """
from aegis_cluster.event import Projection
from aegis_cluster.stream import StreamProcessor

def fails(value):
    raise ValueError("of mine")

def makes_nothing(engine):
    return 5

processor = StreamProcessor(None, "mine", state_dir="states")
processor.source("t").map(fails).sink("t")

class View(Projection):
    name = "view"

    def apply(self, event, db):
        fails(event)
"""


@pytest.mark.release
def test_failures_in_user_code_are_reported_with_its_name(directory: Directory) -> None:
    (directory.path / "mine.py").write_text(MINE)
    (directory.path / "broken.py").write_text("def (")
    (directory.path / "latin.jsonl").write_bytes('{"type": "Größe"}'.encode("latin-1"))
    (directory.path / "one.txt").write_text("x")
    directory.run("event", "append", "s", "--type", "x")
    directory.run("publish", "t", "--file", "one.txt")
    for command, code, expected in (
        ("stream run broken:x", 1, "broken failed with SyntaxError"),
        ("stream run .mine:x", 2, "relative"),
        ("stream run mine:fails", 1, "mine:fails failed with ValueError: of mine"),
        ("stream run mine:makes_nothing", 2, "mine:makes_nothing returns int"),
        ("stream run mine:processor", 1, "offset 0 of t/0: ValueError: of mine"),
        ("event project mine:View --file view.sqlite", 1, "ValueError: of mine"),
        ("event project mine:View --file no/view.sqlite", 1, "no/view.sqlite"),
        ("event append s --file latin.jsonl", 1, "not UTF-8"),
    ):
        assert expected in said(directory, *command.split(), code=code)


# ---- files in the way; no test relies on permissions, because root may run them


def test_a_file_in_place_of_the_data_directory_is_named(tmp_path: Path) -> None:
    found = Directory(tmp_path, free_base_port())
    (tmp_path / "data").write_text("in the way")
    text = said(found, "cluster", "up", "--nodes", "1", "--base-port", f"{found.base_port}")
    assert "data" in text


@pytest.mark.parametrize("content", [b"\xff\xfe\x00", b"[node]\nnme = 1\n", b"[node\n", b""])
def test_an_invalid_node_file_is_named(tmp_path: Path, content: bytes) -> None:
    found = Directory(tmp_path, free_base_port())
    write_nodes(tmp_path, ClusterOptions(1, 1, found.base_port))
    (file,) = (node.file for node in found.nodes())
    file.write_bytes(content)
    for arguments in (["cluster", "up"], ["node", "run", "--config", str(file)]):
        with found.start(*arguments, stdin=subprocess.DEVNULL) as process:
            _, error = process.communicate(timeout=60)
        assert process.returncode in (1, 2, 3), error
        assert file.name.encode() in error, error
        assert b"Traceback" not in error


def test_a_directory_in_place_of_a_node_file_is_named(tmp_path: Path) -> None:
    found = Directory(tmp_path, free_base_port())
    (tmp_path / "nodes" / "node-1.toml").mkdir(parents=True)
    for arguments in (["cluster", "up"], ["node", "run", "--config", "nodes/node-1.toml"]):
        with found.start(*arguments, stdin=subprocess.DEVNULL) as process:
            _, error = process.communicate(timeout=60)
        assert process.returncode in (1, 2, 3), error
        assert b"node-1.toml" in error, error
        assert b"Traceback" not in error


# ---- Ctrl-C at any time


def interrupted(directory: Directory, arguments: list[str], after: float, **options: Any) -> str:
    """Send SIGINT `after` seconds after the interpreter has started, check how the command ends,
    and return its error output."""
    process = directory.start(*arguments, **options)
    try:
        ours = psutil.Process(process.pid)
        wait_until(lambda: _has_begun(ours), "the interpreter runs our code", seconds=30)
        time.sleep(after)
        process.send_signal(signal.SIGINT)
        out, error = process.communicate(timeout=30)
    finally:
        process.kill()
        process.wait()
    text = error.decode()
    assert "Traceback" not in text, text
    assert "Exception ignored" not in text, text
    assert process.returncode in (0, 1, 130, -signal.SIGINT), (process.returncode, out, text)
    return text


def _has_begun(process: psutil.Process) -> bool:
    """Return whether the process has loaded one of our libraries. An interrupt while the
    interpreter starts makes Python itself print a traceback."""
    return any("site-packages" in mapped.path for mapped in process.memory_maps())


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
def test_ctrl_c_ends_publish_and_consume_without_a_traceback(
    directory: Directory, seed: int
) -> None:
    rng = random.Random(seed)
    (directory.path / "rows.csv").write_text("a\n" + "x\n" * 300_000)
    for arguments in (
        ["publish", "t", "--file", "rows.csv"],
        ["publish", "t"],  # it waits for standard input
        ["consume", "t", "--from", "earliest"],
        ["consume", "t"],
    ):
        interrupted(directory, arguments, rng.uniform(0, 1.5), stdin=subprocess.PIPE)


@pytest.mark.release
def test_up_and_down_finish_what_an_interrupted_command_has_begun(tmp_path: Path) -> None:
    """Nothing is left running after the last `down`."""
    found = Directory(tmp_path, free_base_port())
    rng = random.Random(1)
    up = ["cluster", "up", "--nodes", "2", "--base-port", f"{found.base_port}"]
    try:
        for _ in range(3):
            interrupted(found, up, rng.uniform(0, 2), stdin=subprocess.DEVNULL)
            if any(tmp_path.glob("nodes/*.toml")):  # otherwise `down` finds no cluster here
                down = ["cluster", "down"]
                interrupted(found, down, rng.uniform(0, 0.5), stdin=subprocess.DEVNULL)
        found.run(*up)
        assert len(found.alive()) == 2
    finally:
        found.run("cluster", "down")
    wait_until(lambda: not _left(found), "nothing runs any more", seconds=20)


def _left(directory: Directory) -> list[int]:
    path = str(directory.path)
    return [
        process.info["pid"]
        for process in psutil.process_iter(["pid", "cmdline"])
        if any(path in word for word in process.info["cmdline"] or ())
    ]
