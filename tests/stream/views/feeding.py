"""Runs one view on rows from Python, without a task or a cluster."""

from __future__ import annotations

from aegis_cluster.stream.views import changes
from aegis_cluster.stream.views.database import ViewDatabase
from aegis_cluster.stream.views.input_log import LogPosition, numbered


class FedView:
    """A view and its database.

    inputs: a `TableInput` for each of its sources.
    """

    def __init__(self, view, inputs, path=None, memory_bytes=None):
        self.database = ViewDatabase(path, memory_bytes)
        self.tables = [self.database.table(str(side), source) for side, source in enumerate(inputs)]
        self._ends = [table.end for table in self.tables]
        try:
            self.plan = self.database.plan(
                view, [(table, table.input.columns) for table in self.tables]
            )
        except BaseException:
            self.close()
            raise

    def add(self, side, rows):
        """Stage pairs of a key and a row, or None for a deletion. Rows are as a feed's reader has
        them."""
        table = self.tables[side]
        columns = table.input.columns
        documents = {
            column.name + column.kind.removeprefix("JSON")
            for column in columns
            if "JSON" in column.kind
        }
        if found := [changes.change_of("t", {"id": key}, row, documents) for key, row in rows]:
            table.rows()
            table.stage(numbered(changes.as_table(found), self._ends[side]))
            self._ends[side] += len(found)

    def refresh(self):
        """Return whether these are all rows, and the rows or their changes."""
        for table, end in zip(self.tables, self._ends, strict=True):
            if table.end < end:
                table.apply(end)
        self.plan.refresh()
        if is_whole := self.plan.previous_checksum is None:
            self.plan.collect_rows()
        elif self.plan.previous_checksum == self.plan.checksum:
            return False, []
        return is_whole, [result for page in self.plan.changes() for result in page]

    def save(self):
        self.database.save({table: LogPosition(table.end) for table in self.tables}, {})

    def close(self):
        self.database.close()
