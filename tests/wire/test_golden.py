"""Golden files can be read, and encoding the same data gives the same bytes."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.broker.replica.remote_log import RemoteLog
from aegis_cluster.broker.replica.settled import CompactionStateMachine
from aegis_cluster.errors import NotLeader
from aegis_cluster.ids import LogId
from aegis_cluster.storage.objects.log_objects import decode_index
from aegis_cluster.wire.batch import batch_header, decode_batch
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.frame import CHAIN_START, check_frame, frame_annotation, iter_frames
from aegis_cluster.wire.gap import check_received, decode_gap
from aegis_cluster.wire.hello import Hello
from aegis_cluster.wire.payload import decode_key, decode_payload
from aegis_cluster.wire.protocol import Api, Reply, Request, decode_reply, decode_request
from tests.wire import regenerate_golden as golden
from tests.wire.golden import GOLDEN
from tests.wire.samples import COMPRESSIONS, ROWS, both_codecs, rows_of

if TYPE_CHECKING:
    from pathlib import Path

# A newer compressor may encode the same records differently, so those files are only read.
STABLE = [
    name
    for name in golden.golden_files()
    if not name.startswith("batch-v2-") or name == "batch-v2-none.bin"
]


@pytest.mark.parametrize("name", STABLE)
def test_encoded_messages_equal_the_golden_files(name: str) -> None:
    assert golden.golden_files()[name] == (GOLDEN / name).read_bytes()


@pytest.mark.parametrize("codec", both_codecs(), ids=lambda codec: codec.NAME)
@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_golden_batches_can_be_read(codec: Any, compression: str) -> None:
    batch = (GOLDEN / f"batch-v2-{compression}.bin").read_bytes()
    header = batch_header(batch)
    assert (header.base_offset, header.leader_epoch, header.producer_id) == (1_000, 3, 77)
    assert header.codec == COMPRESSIONS.index(compression)
    records = decode_batch(batch, codec=codec)
    assert rows_of(records) == ROWS
    assert records[-1].offset == 1_000 + len(ROWS) - 1


def test_golden_frames_can_be_read() -> None:
    run = (GOLDEN / "frames-v1.bin").read_bytes()
    chain, kinds = CHAIN_START, []
    for position, found in iter_frames(run):
        header = check_frame(LogId(golden.GOLDEN_GROUP), run, position, previous_chain=chain)
        assert header == found
        assert bytes(frame_annotation(run, header, position)) in {b"", b"\x81\xa1a\x01"}
        kinds.append(header.kind)
        chain = header.chain
    assert kinds == golden.GOLDEN_KINDS


def test_the_golden_frames_of_compaction_can_be_read() -> None:
    first, *_, last = (header for _, header in iter_frames((GOLDEN / "frames-v1.bin").read_bytes()))
    gap = (GOLDEN / "gap-v1.bin").read_bytes()
    header = check_received(LogId(golden.GOLDEN_GROUP), gap, 0, 2, first.chain)
    assert (header.index, header.chain, decode_gap(gap, header).end_offset) == (5, last.chain, 77)
    state_machine = CompactionStateMachine(ProducerTable())
    state_machine.apply(header, None, memoryview((GOLDEN / "settled-v1.bin").read_bytes()))
    assert state_machine.committed == golden.GOLDEN_SETTLED


def test_golden_formats_of_remote_storage_can_be_read() -> None:
    index = golden.GOLDEN_REMOTE_INDEX
    assert decode_index((GOLDEN / "remote-index-v7.bin").read_bytes(), index.name) == index
    remote = RemoteLog()
    _, header = next(iter_frames((GOLDEN / "frames-v1.bin").read_bytes()))
    remote.apply(header, None, memoryview((GOLDEN / "remote-change-v7.bin").read_bytes()))
    assert (remote.start, remote.local_start, remote.objects) == (31, 77, index.objects)


def parts_of(name: str) -> list[bytes]:
    return [bytes.fromhex(line) for line in (GOLDEN / f"{name}.hex").read_text().split("\n")[:-1]]


def test_golden_requests_can_be_read() -> None:
    request = decode_request(parts_of("request-v1"))
    fields = ["orders", 3, None, True, b"\x01"]
    assert request == Request(Api.PRODUCE, 1, 7, 900, fields, [b"part"])


def test_golden_replies_can_be_read() -> None:
    assert decode_reply(parts_of("reply-v1")) == Reply(
        Api.PRODUCE,
        1,
        7,
        0,
        [[3, 100], {"k": -1}],
        [b"", b"x"],
    )


def test_golden_error_replies_can_be_read() -> None:
    reply = decode_reply(parts_of("reply-error-v1"))
    error = error_from_reply(reply.code, reply.fields)
    assert type(error) is NotLeader
    assert error.details == {"leader": 3, "term": 9}


def test_golden_hellos_can_be_read() -> None:
    """The hello of release 0.1 does not include the program version."""
    old = golden.GOLDEN_HELLO._replace(newest=1, program="0.1")
    for name, hello in (("hello-v1", old), ("hello-v2", golden.GOLDEN_HELLO)):
        request = decode_request(parts_of(name))
        assert request.api == Api.HELLO
        assert Hello.from_fields(request.fields) == hello


def decoded_from(entry: Any, decode: Any) -> Any:
    headers = [(name, value and bytes.fromhex(value)) for name, value in entry["headers"]]
    data = None if entry["bytes"] is None else bytes.fromhex(entry["bytes"])
    return decode(data, headers)


def test_golden_payloads_and_keys_can_be_read() -> None:
    payloads = json.loads((GOLDEN / "payloads-v1.json").read_text())
    assert [decoded_from(entry, decode_payload) for entry in payloads] == golden.GOLDEN_PAYLOADS
    keys = json.loads((GOLDEN / "keys-v1.json").read_text())
    assert [decoded_from(entry, decode_key) for entry in keys] == golden.GOLDEN_KEYS


def test_golden_files_are_overwritten_only_with_rewrite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(golden, "GOLDEN", tmp_path)
    assert golden.main([]) == 0
    (tmp_path / "hello-v2.hex").write_text("old")
    assert golden.main([]) == 1
    assert (tmp_path / "hello-v2.hex").read_text() == "old"
    assert "hello-v2.hex" in capsys.readouterr().err
    assert golden.main(["--rewrite"]) == 0
    assert (tmp_path / "hello-v2.hex").read_bytes() == (GOLDEN / "hello-v2.hex").read_bytes()
