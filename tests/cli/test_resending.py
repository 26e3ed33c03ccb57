"""`aegis find | aegis publish` keeps what is not edited, and publishes what is."""

import json
from base64 import b64encode

import pytest

from aegis_cluster import sync
from aegis_cluster.cli.app import run
from aegis_cluster.wire.partitioner import partition_for

pytestmark = pytest.mark.slow

DIGITS = '{"b": 1.123456789012345678, "a": [19.90, 1E5]}'


@pytest.fixture
def aegis(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with sync.StreamingEngine.open("data") as engine:
        engine.create_topic("t", partitions=3)

    def typed(*words, file="", code=0):
        (tmp_path / "in.jsonl").write_text(file)
        assert run([*words, "--bootstrap", "data"]) == code
        return capsys.readouterr()

    return typed


def publish(aegis, lines, *more, code=0):
    file = "".join(json.dumps(line) + "\n" for line in lines)
    return aegis("publish", "t", "in.jsonl", "--format", "messages", *more, file=file, code=code)


def found(aegis):
    return [json.loads(line) for line in aegis("find", "t", "--json").out.splitlines()]


def test_numbers_keep_their_digits(aegis):
    stored = DIGITS.replace("1.123456789012345678", '"1.123456789012345678"')  # as a decimal
    aegis("publish", "t", "in.jsonl", file=DIGITS)
    aegis("publish", "t", "in.jsonl", "--format", "messages", file=aegis("find", "t", "--json").out)
    assert aegis("consume", "t", "--from", "0", "--to-end").out.count(stored) == 2
    aegis("event", "append", "s", "--type", "T", "--data", DIGITS, "--metadata", DIGITS)
    assert aegis("event", "load", "s", "--json").out.count(DIGITS) == 2


def test_a_key_stays_in_its_partition_unless_one_of_them_is_edited(aegis):
    a, b, new = [key for key in map(str, range(30)) if partition_for(key.encode(), 3) == 0][:3]
    publish(aegis, [{"key": k, "payload": k, "partition": n} for k, n in ((a, 1), (b, 2))])
    (line,) = (line for line in found(aegis) if line["key"] == a)
    edits = {"payload": "mended"}, {"key": new, "payload": "renamed"}, {"partition": 2}
    assert not publish(aegis, [line | edit for edit in edits]).err
    publish(aegis, [line | {"payload": "anew"}], "--repartition")
    lost = [line | {"payload": "lost", "offset": 99}, line | {"payload": "far", "partition": 7}]
    assert len(publish(aegis, lost).err.splitlines()) == 2
    assert {(line["payload"], line["partition"]) for line in found(aegis)} == {
        (a, 1), (b, 2), ("mended", 1), ("renamed", 0), (a, 2), ("anew", 0), ("lost", 1), ("far", 0),
    }  # fmt: skip
    said = publish(aegis, [{"payload": 1}, {"payload": 2, "partition": 3}], code=1).err
    assert "1 record was published; nothing from line 2 on" in said


def test_json_of_kafkas_clients_is_edited_in_decoded_or_in_its_bytes(aegis):
    def wrapped(data):
        return {"base64": b64encode(data).decode()}

    first, second = wrapped(b'{ "n": 1.50, "a": 100 }'), wrapped(b"other")
    publish(aegis, [{"payload": first}])
    (line,) = found(aegis)
    edits = {"decoded": {"a": 1e2, "n": 1.5}}, {"payload": second}, {"decoded": {"n": 2}}
    publish(aegis, [line | edit for edit in edits])
    assert [line["payload"] for line in found(aegis)] == [first, first, second, wrapped(b'{"n":2}')]


def test_numbers_that_a_tool_has_rounded_are_not_taken_for_edits(aegis):
    data = b'{"n":[1.123456789012345678,19.90],"note":"old"}'
    publish(aegis, [{"payload": {"base64": b64encode(data).decode()}, "partition": 1.0}])
    (line,) = found(aegis)
    line["decoded"]["note"] = "new"
    assert "looks rounded" in publish(aegis, [line]).err
    assert data.decode().replace("old", "new") in aegis("find", "t", "1/1").out
