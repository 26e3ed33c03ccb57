"""`aegis log inspect` and `aegis log salvage` on directories written by an embedded engine."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import random
from pathlib import Path
from typing import Any

import pytest

from aegis_cluster import Message, StreamingEngine, TopicConfig
from aegis_cluster.cli.app import run
from aegis_cluster.node import shard_main
from aegis_cluster.storage.log.sparse_index import HEADER_BYTES
from aegis_cluster.storage.types import StoreLimits
from tests.tiers import does_not_apply

RECORDS = 60
SEGMENT_BYTES = 4_096


def written(path: Path, *, checkpointed: bool) -> Path:
    """Write a node's directory with records 0 to RECORDS - 1 in orders/0.

    checkpointed: whether the engine is opened and closed once more, which empties the journal.
    """

    async def write() -> None:
        async with StreamingEngine.open(path) as engine:
            await engine.create_topic("orders", TopicConfig(retention="unlimited"))
            for number in range(RECORDS):
                message = Message(f"key-{number}", {"n": number}, {"source": "web"})
                await engine.publish("orders", message)

    async def again() -> None:
        async with StreamingEngine.open(path):
            pass

    asyncio.run(write())
    if checkpointed:
        asyncio.run(again())
    return path


@pytest.fixture(scope="module")
def originals(module_path: Path) -> dict[bool, Path]:
    with pytest.MonkeyPatch.context() as patch:
        # A periodic checkpoint would empty the journal.
        small = StoreLimits(segment_bytes=SEGMENT_BYTES, checkpoint_interval_ms=10**9)
        patch.setattr(shard_main, "StoreLimits", lambda **_: small)
        return {
            flag: written(module_path / f"data-{flag}", checkpointed=flag) for flag in (False, True)
        }


@pytest.fixture
def data(originals: dict[bool, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Copy the directory whose journal is empty; the test may damage the copy."""
    monkeypatch.chdir(tmp_path)
    return copy(originals[True], tmp_path / "data")


def copy(source: Path, target: Path) -> Path:
    """Copy a directory, but of each journal only the first MiB: the rest is empty and large."""
    for file in source.rglob("*"):
        to = target / file.relative_to(source)
        if file.is_dir():
            to.mkdir(parents=True, exist_ok=True)
            continue
        to.parent.mkdir(parents=True, exist_ok=True)
        content = file.read_bytes()
        to.write_bytes(content[: 1 << 20] if file.name.startswith("journal") else content)
    return target


def partition(data: Path) -> Path:
    (found,) = (data / "partitions").glob("orders-0-g*")
    return found


def segments(data: Path) -> list[Path]:
    return sorted(partition(data).glob("*.log"))


def flip(file: Path, position: int) -> None:
    content = bytearray(file.read_bytes())
    content[position] ^= 0x10
    file.write_bytes(content)


def fingerprint(data: Path) -> dict[str, tuple[str, int]]:
    """Return the hash of each readable file and the time when each file was changed."""
    return {
        str(file): (
            hashlib.sha256(file.read_bytes() if os.access(file, os.R_OK) else b"").hexdigest(),
            file.stat().st_mtime_ns,
        )
        for file in sorted(data.rglob("*"))
        if file.is_file()
    }


class Tool:
    """The commands on one directory, which they must not change."""

    def __init__(self, data: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.data = data
        self._capsys = capsys

    def _run(self, *arguments: str, code: int = 0) -> Any:
        before = fingerprint(self.data)
        assert run(["log", *arguments]) == code, self._capsys.readouterr().err
        assert fingerprint(self.data) == before
        return self._capsys.readouterr()

    def inspect(self, *options: str) -> dict[str, Any]:
        printed = self._run("inspect", "orders/0", "--data", str(self.data), "--json", *options)
        (found,) = json.loads(printed.out)["partitions"]
        assert isinstance(found, dict)
        return found

    def salvage(self) -> tuple[list[dict[str, Any]], dict[str, Any]]:
        """Return the saved messages and the report."""
        printed = self._run("salvage", "orders/0", "--data", str(self.data), "--json")
        return [json.loads(line) for line in printed.out.splitlines()], json.loads(printed.err)

    def refused(self, *arguments: str, code: int = 2) -> str:
        return str(self._run(*arguments, code=code).err)


@pytest.fixture
def tool(data: Path, capsys: pytest.CaptureFixture[str]) -> Tool:
    return Tool(data, capsys)


def assert_right(messages: list[dict[str, Any]]) -> None:
    """Check that each message is the one written at its offset, and that offsets increase."""
    offsets = [message["offset"] for message in messages]
    assert offsets == sorted(set(offsets))
    for message in messages:
        number = message["offset"]
        assert message["payload"] == {"n": number}
        assert message["key"] == f"key-{number}"
        assert message["headers"] == {"source": "web"}
        assert (message["topic"], message["partition"]) == ("orders", 0)


def assert_accounted_for(messages: list[dict[str, Any]], reported: dict[str, Any]) -> None:
    """Check that every offset was either saved or reported as lost."""
    assert_right(messages)
    assert reported["records"] == len(messages)
    lost: set[int] = set()
    for loss in reported["lost"]:
        start = loss["start_offset"] or 0
        end = RECORDS if loss["end_offset"] is None else loss["end_offset"]
        assert not lost & set(range(start, end))
        lost |= set(range(start, end))
    assert lost | {message["offset"] for message in messages} == set(range(RECORDS))
    assert len(lost) + len(messages) == RECORDS


def test_an_intact_log_is_reported_and_saved_whole(tool: Tool) -> None:
    found = tool.inspect("--frames")
    assert found["state"] == "ok"
    assert (found["records"], found["start_offset"], found["end_offset"]) == (RECORDS, 0, RECORDS)
    assert found["problems"] == []
    assert len(found["segments"]) >= 2
    frames = [frame for segment in found["segments"] for frame in segment["frame_list"]]
    assert [frame["index"] for frame in frames] == list(range(1, len(frames) + 1))
    assert [f["base_offset"] for f in frames if f["kind"] == "data"] == list(range(RECORDS))
    assert {segment["index"]["state"] for segment in found["segments"]} == {"ok"}
    assert found["checkpoint"]["durable_offset"] == RECORDS
    messages, reported = tool.salvage()
    assert len(messages) == RECORDS
    assert_accounted_for(messages, reported)


def test_inspect_reports_on_a_whole_node(tool: Tool, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["log", "inspect", str(tool.data), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["in_use"] is False
    assert report["identity"]["node"] == 1
    (shard,) = report["shards"]
    assert {slot["state"] for slot in shard["checkpoints"]} == {"ok"}
    assert {journal["file"] for journal in shard["journals"]} == {"journal-a", "journal-b"}
    assert [partition["topic"] for partition in report["partitions"]] == ["__cluster", "orders"]
    assert run(["log", "inspect", str(tool.data)]) == 0
    printed = capsys.readouterr().out
    for word in ("checkpoint-a", "journal-b", "orders/0  ok", "sparse index ok", "terms 1"):
        assert word in printed
    assert run(["log", "inspect", str(segments(tool.data)[0])]) == 0
    assert "offsets 0 to" in capsys.readouterr().out


def test_a_flipped_byte_loses_one_batch(tool: Tool) -> None:
    file = segments(tool.data)[0]
    flip(file, file.stat().st_size // 2)
    found = tool.inspect()
    assert found["state"] == "damaged"
    (problem,) = found["segments"][0]["problems"]
    assert 0 < problem["bytes"] < 300
    messages, reported = tool.salvage()
    assert len(messages) == RECORDS - 1
    assert_accounted_for(messages, reported)


def test_a_truncated_segment_loses_only_its_missing_part(tool: Tool) -> None:
    file = segments(tool.data)[0]
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])
    assert tool.inspect()["state"] == "damaged"
    messages, reported = tool.salvage()
    assert 0 < len(messages) < RECORDS - 1
    assert messages[-1]["offset"] == RECORDS - 1
    assert_accounted_for(messages, reported)


def test_a_truncated_end_is_detected_by_the_durable_offset_in_the_checkpoint(tool: Tool) -> None:
    file = segments(tool.data)[-1]
    file.write_bytes(file.read_bytes()[:-200])
    assert tool.inspect()["state"] == "damaged"
    messages, reported = tool.salvage()
    assert len(messages) < RECORDS
    assert reported["lost"][-1]["end_offset"] == RECORDS
    assert_accounted_for(messages, reported)


def test_a_missing_segment_is_reported(tool: Tool) -> None:
    segments(tool.data)[1].unlink()
    found = tool.inspect()
    assert found["state"] == "damaged"
    assert "are missing" in found["problems"][0]
    messages, reported = tool.salvage()
    assert_accounted_for(messages, reported)


def test_a_damaged_segment_header_loses_no_record(tool: Tool) -> None:
    flip(segments(tool.data)[1], 20)
    assert tool.inspect()["state"] == "damaged"
    messages, reported = tool.salvage()
    assert len(messages) == RECORDS
    assert reported["lost"] == []


@pytest.mark.parametrize("how", ["wiped", "gone", "flipped"])
def test_a_missing_or_damaged_sparse_index_loses_no_record(tool: Tool, how: str) -> None:
    file = segments(tool.data)[0].with_suffix(".index")
    if how == "gone":
        file.unlink()
    elif how == "wiped":
        file.write_bytes(bytes(file.stat().st_size))
    else:
        flip(file, HEADER_BYTES + 3)
    found = tool.inspect()
    assert found["state"] == "ok"
    state = found["segments"][0]["index"]["state"]
    assert state == ("missing" if how == "gone" else "damaged")
    messages, reported = tool.salvage()
    assert (len(messages), reported["lost"]) == (RECORDS, [])


@pytest.mark.parametrize("lost", ["manifest", "shards", "identity"])
def test_missing_or_damaged_files_outside_the_log_lose_no_record(tool: Tool, lost: str) -> None:
    if lost == "manifest":
        for file in (tool.data / "manifest").iterdir():
            flip(file, file.stat().st_size - 1)
    elif lost == "shards":
        for file in (tool.data / "shards" / "0").iterdir():
            file.unlink()
    else:
        (tool.data / "identity").unlink()
    tool.inspect()
    messages, reported = tool.salvage()
    assert (len(messages), reported["lost"]) == (RECORDS, [])


def test_records_that_only_the_journal_holds_are_saved(
    originals: dict[bool, Path], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tool = Tool(copy(originals[False], tmp_path / "data"), capsys)
    found = tool.inspect()
    assert found["journal"]["frames"] > 0
    last = segments(tool.data)[-1]
    last.write_bytes(last.read_bytes()[:70])
    assert tool.inspect()["state"] == "mendable"
    messages, reported = tool.salvage()
    assert_accounted_for(messages, reported)
    assert len(messages) == RECORDS


@pytest.mark.parametrize("seed", range(8))
def test_after_random_damage_every_record_is_saved_or_reported_as_lost(
    tool: Tool, seed: int
) -> None:
    rng = random.Random(seed)
    for file in segments(tool.data):
        content = bytearray(file.read_bytes())
        for _ in range(rng.randrange(4)):
            at = rng.randrange(len(content))
            content[at : at + rng.choice([1, 8, 300])] = rng.randbytes(rng.choice([1, 8, 300]))
        if rng.random() < 0.2:
            del content[rng.randrange(len(content)) :]
        file.write_bytes(content)
    messages, reported = tool.salvage()
    assert_accounted_for(messages, reported)
    found = tool.inspect("--frames")
    if reported["lost"]:
        assert found["state"] == "damaged"


def test_records_are_saved_to_a_file_and_to_a_topic(
    tool: Tool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flip(segments(tool.data)[0], segments(tool.data)[0].stat().st_size // 2)
    where = str(partition(tool.data))
    assert run(["log", "salvage", where, "--output", "saved.jsonl"]) == 0
    printed = capsys.readouterr().out
    assert f"saved {RECORDS - 1} records of orders/0" in printed
    assert "lost: offset" in printed
    lines = [json.loads(line) for line in Path("saved.jsonl").read_text().splitlines()]
    assert_right(lines)
    assert "exists already" in tool.refused("salvage", where, "--output", "saved.jsonl")
    inside = str(tool.data / "x.jsonl")
    assert "choose a file elsewhere" in tool.refused("salvage", where, "--output", inside)
    assert run(["log", "salvage", where, "--into", "rescued", "--topic", "again"]) == 0
    with_stamps = [(line["key"], line["payload"], line["timestamp"]) for line in lines]

    async def read() -> list[Any]:
        async with StreamingEngine.open(tmp_path / "rescued") as engine:
            return [
                (m.key, m.payload, m.timestamp.isoformat(timespec="milliseconds"))
                for m in await engine.history_after("again", datetime_of_1970())
                if m.timestamp is not None
            ]

    rescued = asyncio.run(read())
    assert [(k, p, t.replace("+00:00", "Z")) for k, p, t in rescued] == with_stamps


def datetime_of_1970() -> Any:
    from aegis_cluster.client.message import EPOCH

    return EPOCH


def test_a_directory_in_use_can_be_inspected_but_not_salvaged(tool: Tool) -> None:
    async def work() -> None:
        async with StreamingEngine.open(tool.data):
            found = await asyncio.to_thread(run, ["log", "inspect", str(tool.data), "--json"])
            assert found == 0
            code = await asyncio.to_thread(run, ["log", "salvage", str(partition(tool.data))])
            assert code == 1

    asyncio.run(work())
    printed = tool._capsys.readouterr()
    assert json.loads(printed.out)["in_use"] is True
    assert "in use" in printed.err
    assert "Stop it first" in printed.err


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["inspect", "nothing/0"], "no ./nodes"),
        (["inspect", "nothing"], "no file or directory nothing"),
        (["inspect", "other/0", "--data", "data"], "No replica of other/0"),
        (["inspect", "data/identity"], "is not a segment"),
        (["inspect", "data/manifest"], "neither a node's directory nor"),
        (["salvage", "data"], "is not a partition"),
        (["salvage", "orders/0", "--data", "data", "--data", "data"], "Choose one by --data"),
        (["salvage", "orders/0", "--data", "data", "--topic", "t"], "--into"),
        (["salvage", "orders/0", "--data", "data", "--into", "x", "--output", "y"], "not both"),
    ],
)
def test_invalid_options_and_arguments_are_refused(
    tool: Tool, arguments: list[str], says: str
) -> None:
    assert says in " ".join(tool.refused(*arguments).split())


def test_a_file_that_is_not_a_segment_is_named(tool: Tool) -> None:
    (tool.data / "other.log").write_bytes(b"x" * 5_000)
    assert "other.log: " in tool.refused("inspect", "data/other.log", code=1)


def test_a_file_without_read_permission_is_refused(tool: Tool) -> None:
    if os.geteuid() == 0:
        does_not_apply("root may read everything")
    segments(tool.data)[0].chmod(0)
    assert "Permission denied" in tool.refused("inspect", "orders/0", "--data", "data", code=1)


def test_a_segment_of_another_log_is_reported_as_damage(tool: Tool) -> None:
    """Its records are not returned as records of this log."""
    (other,) = (tool.data / "partitions").glob("__cluster-0-g*")
    segments(tool.data)[0].write_bytes(next(other.glob("*.log")).read_bytes())
    found = tool.inspect()
    assert found["state"] == "damaged"
    messages, reported = tool.salvage()
    assert_accounted_for(messages, reported)
