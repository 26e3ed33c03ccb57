"""The `aegis` command, with the start of its process."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import TYPE_CHECKING

from tools.benchmarks.matrix.base import QUERY, SQL_COPIES, file_with, new_name
from tools.benchmarks.matrix.python import Prepared

if TYPE_CHECKING:
    from tools.benchmarks.matrix.base import Call, Tickets


class CommandLine(Prepared):
    def _aegis(self, *words: str) -> str:
        command = [sys.executable, "-m", "aegis_cluster", *words, "--json"]
        command += ["--bootstrap", self.address]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def publish(self, tickets: Tickets) -> Call:
        words = "publish", self.topic_with([]), file_with(tickets)
        return lambda: json.loads(self._aegis(*words))["records"]

    def read(self, tickets: Tickets) -> Call:
        words = "consume", self.topic_with(tickets), "--from=earliest", "--to-end"
        return lambda: self._aegis(*words).count("\n")

    def append(self, tickets: Tickets) -> Call:
        file = file_with([{"event_type": "Opened", "data": ticket} for ticket in tickets])
        words = "event", "append", "--file", file
        return lambda: json.loads(self._aegis(*words, new_name()))["version"] + 1

    def load(self, tickets: Tickets) -> Call:
        stream = self.stream_with(tickets)
        return lambda: len(json.loads(self._aegis("event", "load", stream)))

    def sql(self, tickets: Tickets) -> Call:
        query = QUERY.format(self.topic_with(tickets * SQL_COPIES))
        return lambda: sum(json.loads(row)["n"] for row in self._aegis("sql", query).splitlines())
