"""A child logs without waiting for its parent."""

import logging
import os
import re

from aegis_cluster.host.child_log import PipeHandler


def test_lines_that_nobody_reads_are_dropped_whole_and_counted():
    reader, writer = os.pipe()
    handler = PipeHandler(writer)
    lines = [f"{number} {'x' * 5_000}" for number in range(1_000)]
    for line in lines:
        handler.handle(logging.makeLogRecord({"msg": line}))
    read = os.read(reader, 2**24)
    handler.handle(logging.makeLogRecord({"msg": "last"}))
    os.close(writer)
    with open(reader, "rb") as rest:
        *kept, warning, last = (read + rest.read()).decode().splitlines()
    assert kept == lines[: len(kept)]
    assert int(re.match(r"WARNING (\d+) lines were dropped", warning)[1]) == 1_000 - len(kept)
    assert last == "last"
