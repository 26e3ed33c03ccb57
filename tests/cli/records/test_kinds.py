"""One table gives the same rows in every file format in which people save it."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import itertools
import json
import lzma
import os
import zipfile
from pathlib import Path

import pytest

from aegis_cluster.cli.records import BadInput, format_of, open_source, read_rows
from tests.cli.records.reading import opened, read_as, values

SAMPLE = Path(__file__).parents[2] / "data" / "flights-sample.csv.gz"


@pytest.fixture(scope="module")
def flights() -> list[dict[str, str]]:
    with gzip.open(SAMPLE, "rt", newline="") as file:
        return list(itertools.islice(csv.DictReader(file), 300))


def as_csv(
    flights: list[dict[str, str]], separator: str = ",", end: str = "\r\n", first: str = ""
) -> str:
    text = io.StringIO(newline="")
    writer = csv.DictWriter(text, list(flights[0]), delimiter=separator, lineterminator=end)
    writer.writeheader()
    writer.writerows(flights)
    return first + text.getvalue()


def with_index(flights: list[dict[str, str]]) -> str:
    """Return the CSV that pandas writes for a frame with its index."""
    header, *lines = as_csv(flights, end="\n").splitlines()
    return "".join([f",{header}\n", *(f"{n},{line}\n" for n, line in enumerate(lines))])


FORMS = {
    "commas.csv": lambda f: as_csv(f).encode(),
    "unix.csv": lambda f: as_csv(f, end="\n").encode(),
    "mac.csv": lambda f: as_csv(f, end="\r").encode(),
    "semicolons.csv": lambda f: as_csv(f, ";").encode(),
    "tabs.csv": lambda f: as_csv(f, "\t").encode(),
    "tabs.tsv": lambda f: as_csv(f, "\t").encode(),
    "pipes.psv": lambda f: as_csv(f, "|").encode(),
    "said.csv": lambda f: as_csv(f, ";", first="sep=;\r\n").encode(),
    "mark.csv": lambda f: as_csv(f).encode("utf-8-sig"),
    "packed.csv.gz": lambda f: gzip.compress(as_csv(f).encode()),
    "packed.csv.gzip": lambda f: gzip.compress(as_csv(f).encode()),
    "packed.csv": lambda f: gzip.compress(as_csv(f, ";").encode()),
    "renamed.csv.txt": lambda f: as_csv(f).encode(),
    "index.csv": lambda f: with_index(f).encode(),
    "lines.jsonl": lambda f: "".join(json.dumps(record) + "\n" for record in f).encode(),
    "lines.json": lambda f: "".join(json.dumps(record) + "\n" for record in f).encode(),
    "mac.jsonl": lambda f: "\r".join(map(json.dumps, f)).encode(),
    "pretty.jsonl": lambda f: json.dumps(f, indent=2).encode(),
    "array.json": lambda f: json.dumps(f).encode(),
    "pretty.json": lambda f: json.dumps(f, indent=2).encode(),
    "each-pretty.json": lambda f: "\n".join(json.dumps(record, indent=2) for record in f).encode(),
}


@pytest.mark.parametrize("name", FORMS)
def test_every_form_gives_the_same_rows(
    name: str, flights: list[dict[str, str]], tmp_path: Path
) -> None:
    (tmp_path / name).write_bytes(FORMS[name](flights))
    with open_source(str(tmp_path / name)) as source:
        found = [row.value for row in read_rows(source, "auto")]
    if name == "index.csv":
        assert [row.pop("column_1") for row in found] == [str(n) for n in range(len(flights))]
    assert found == flights
    assert source.position == source.size


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("flights.csv", "csv"),
        ("flights.CSV.GZ", "csv"),
        ("flights.csv.1", "csv"),
        ("flights.tab", "tsv"),
        ("a/b.jsonl", "jsonl"),
        ("b.ndjson.gz", "jsonl"),
        ("b.json", "json"),
        ("notes.txt", "lines"),
        ("v1.2", "lines"),
        ("archive.gz", "lines"),
        ("-", "lines"),
    ],
)
def test_the_format_is_derived_from_the_file_name(name: str, expected: str) -> None:
    assert format_of(name) == expected


@pytest.mark.parametrize(
    ("content", "name", "expected"),
    [
        (b"a,b\n", "x.csv", "CSV, 2 columns"),
        (b"a\n1\n", "x.csv", "CSV, 1 column"),
        (b"a;b;c\n1;2;3\n", "x.csv", "CSV with semicolons, 3 columns"),
        (b'{"a": 1}\n', "x.json", "JSON Lines"),
        (b'[{"a": 1}]\n', "x.json", "a JSON array"),
        (b'{\n"a": 1}\n', "x.json", "JSON"),
        (b"hello\n", "x.txt", "plain lines"),
    ],
)
def test_a_source_describes_the_format_it_was_read_as(
    content: bytes, name: str, expected: str
) -> None:
    assert read_as(content, name=name) == expected


@pytest.mark.parametrize(
    "content",
    [
        b"hello, world\nid;name\n",
        b"[INFO] started\n[1] 5\n",
        b"{{ a template }}\n",
        b"{} is empty\n",
        b"[{worker 1}] started\n",
        b"[[a.table]]\nof = 'TOML'\n",
    ],
)
def test_text_that_only_resembles_csv_or_json_is_read_as_lines(content: bytes) -> None:
    assert values(content, name="notes") == content.decode().splitlines()


@pytest.mark.parametrize(
    ("content", "kind"),
    [(b'{"a": 1}\n', "json"), (b'[\n {\n  "a": 1}]', "json"), (b"a\tb\n1\t2\n", "csv")],
)
def test_a_file_whose_name_hides_its_format_is_refused_with_the_option(content, kind):
    with pytest.raises(BadInput, match=f"give --format {kind},"):
        values(content, name="export.txt")
    assert "a" in values(content, kind)[0]


def test_a_pipe_is_read_as_lines_with_a_hint_if_it_looks_like_json() -> None:
    content = b'{"a": 1}\n'
    assert "--format json" in read_as(content, is_file=False)
    assert "--format" not in read_as(b"text\n", is_file=False)


def zipped() -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("a.csv", "a,b\n")
    return file.getvalue()


@pytest.mark.parametrize(
    "content",
    [
        zipped(),
        lzma.compress(b"a,b\n"),
        bz2.compress(b"a,b\n"),
        gzip.compress(b"a.csv".ljust(257, b"\0") + b"ustar\0"),
    ],
    ids=["zip", "xz", "bzip2", "tar.gz"],  # gzip stores the time
)
@pytest.mark.parametrize("kind", ["auto", "csv", "lines"])
def test_archives_are_refused(content: bytes, kind: str) -> None:
    with pytest.raises(BadInput, match=r"is not UTF-8 text.* unpack"):
        values(content, kind)


@pytest.mark.parametrize("kind", ["csv", "jsonl", "json", "lines"])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_another_encoding_is_refused_with_the_option_that_reads_it(encoding, kind):
    text = "name\né\n" if kind == "csv" else '[\n"é"]' if kind == "json" else '"é"\n'
    with pytest.raises(BadInput, match=rf"--encoding .*{encoding}\b(?!-)"):
        values(text.encode(encoding), kind)
    source = opened(text.encode(encoding), encoding=encoding)
    assert [row.value for row in read_rows(source, kind)] == values(text.encode(), kind)


def test_text_that_begins_like_a_binary_format_is_still_text() -> None:
    assert values(b"PAR1 is a word\n") == ["PAR1 is a word"]
    assert values(b"BZh9 as well\n") == ["BZh9 as well"]


@pytest.mark.parametrize("encoding", ["cp1252", "cp1250", "mac-roman", "shift-jis", "utf-32"])
def test_files_in_other_encodings_are_read(encoding: str, tmp_path: Path) -> None:
    text = "日本" if encoding == "shift-jis" else "é" * 300_000
    (tmp_path / "a.csv").write_text(f"id\n{text}\n", encoding=encoding)
    with open_source(str(tmp_path / "a.csv"), encoding) as source:
        assert [row.value for row in read_rows(source, "auto")] == [{"id": text}]


def test_an_invalid_byte_in_another_encoding_is_reported_with_its_line(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(b"id\n1\n2\n\x81\n")
    with open_source(str(tmp_path / "a.csv"), "cp1252") as source:
        reader = read_rows(source, "auto")
        assert [next(reader).value["id"], next(reader).value["id"]] == ["1", "2"]
        with pytest.raises(BadInput, match="line 4: is not CP1252"):
            next(reader)


def test_an_empty_device_gives_no_rows() -> None:
    with open_source(os.devnull) as source:
        assert list(read_rows(source, "auto")) == []
