"""A file is replaced whole or not at all, and nothing is left beside it."""

import pytest

from aegis_cluster.host.replacing import replacing


def test_the_old_content_stays_until_the_block_ends(tmp_path):
    (file := tmp_path / "file").write_text("old")
    with replacing(file) as new:
        new.write_text("new")
        assert file.read_text() == "old"
    assert [path.read_text() for path in tmp_path.iterdir()] == ["new"]


def test_a_failure_keeps_the_old_content(tmp_path):
    (file := tmp_path / "file").write_text("old")
    with pytest.raises(ZeroDivisionError), replacing(file) as new:
        new.write_text(str(new.write_text("half") / 0))
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]
