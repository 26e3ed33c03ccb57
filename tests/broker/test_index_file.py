"""A SQLite file gives its free pages back to the disk."""

from contextlib import closing

from aegis_cluster.broker.index_file import IndexFile
from aegis_cluster.limits import MIB


def test_an_idle_file_is_shortened_on_a_disk_with_space(tmp_path):
    path = tmp_path / "index.sqlite"
    with closing(IndexFile(str(path), pragmas="", tables="CREATE TABLE t (v);", version=1)) as file:
        with file.opened() as db:
            db.execute("INSERT INTO t VALUES (zeroblob(?))", (8 * MIB,))
            assert path.stat().st_size > 8 * MIB
            db.execute("DELETE FROM t")
        file.shrink(at_once=False)
        assert path.stat().st_size < MIB
