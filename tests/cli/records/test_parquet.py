"""The rows of a Parquet file become JSON objects, and lose nothing on the way."""

from __future__ import annotations

import io
import math
import sys
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pytest

from aegis_cluster.cli.records import BadInput, read_rows
from tests.cli.records.reading import opened, rows, values


@pytest.fixture
def arrow():
    return pytest.importorskip("pyarrow")


def written(arrow, **columns):
    file = io.BytesIO()
    pytest.importorskip("pyarrow.parquet").write_table(arrow.table(columns), file, row_group_size=2)
    return file.getvalue()


def test_values_keep_their_types_or_become_exact_text(arrow):
    content = written(
        arrow,
        number=[2**62, None],
        real=[4.2e-11, math.nan],
        far=[math.inf, 0.0],
        at=[datetime(2026, 1, 1, 0, 0, 0, 5, UTC), None],
        day=[date(2026, 1, 2), None],
        took=[timedelta(minutes=2, milliseconds=5), None],
        price=[Decimal("2.50"), None],
        raw=[b"\xff", None],
        lines=[[{"day": date(2026, 1, 3)}], []],
    )
    source = opened(content, "any name")
    first, second = (row.value for row in read_rows(source, "auto"))
    assert first == {
        "number": 2**62, "real": 4.2e-11, "far": "Infinity", "day": "2026-01-02", "raw": "/w==",
        "at": "2026-01-01T00:00:00.000005+00:00", "took": "PT120.005S", "price": "2.50",
        "lines": [{"day": "2026-01-03"}],
    }  # fmt: skip
    assert second == dict.fromkeys(first) | {"far": 0.0, "lines": []}
    assert source.read_as == "Parquet, 9 columns"
    assert sorted(source.remarks.values()) == [(1, 1), (1, 1), (1, 2)]
    assert source.position == source.size


def test_nanoseconds_are_kept(arrow):
    (row,) = values(written(arrow, at=arrow.array([1], arrow.timestamp("ns"))))
    assert row["at"].endswith("00:00:00.000000001")


def test_reading_goes_on_at_a_row(arrow):
    content = written(arrow, n=[1, 2, 3, 4])
    assert rows(content, first=3) == [(3, {"n": 3}), (4, {"n": 4})]
    with pytest.raises(BadInput, match="there is no row 6"):
        rows(content, first=6)


def test_a_cut_file_and_a_pipe_are_refused(arrow):
    content = written(arrow, n=[1])
    with pytest.raises(BadInput, match="is a Parquet file that cannot be read"):
        values(content[:-10])
    for kind in ("auto", "parquet"):
        with pytest.raises(BadInput, match="Parquet file"):
            list(read_rows(opened(content, is_file=False), kind))


def test_without_pyarrow_the_error_says_how_to_get_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(BadInput, match="pip install pyarrow"):
        values(b"PAR1\x15\x04\x15")
