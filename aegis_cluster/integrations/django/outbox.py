"""Enqueues tasks with the transaction of a database, through an outbox table.

A task is a row until the cluster has stored it. The process that commits a row sends it, and
workers send the rows that such a process has left behind. So the database needs no change capture.
The cluster knows a task by its ID, and stores it once however often it is sent.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from django import db
from django.apps.registry import Apps
from django.db import models, transaction

from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.publish.columns import check_message, row_bytes
from aegis_cluster.client.tasks.planned import PlannedTask
from aegis_cluster.errors import AegisError, InvalidTopic, KeyRequired, MessageTooLarge
from aegis_cluster.limits import KIB
from aegis_cluster.sync.engine import portal_and_engine

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from aegis_cluster.sync.lazy_engine import LazyEngine

TABLE: Final = "aegis_outbox"
COMMIT_S: Final = 2.0
"""How long a commit waits for the cluster. After that, a worker sends the task."""
OUTAGE_S: Final = 10.0
"""After such a wait, the commits of a process do not wait for this time."""
SWEEP_S: Final = 1.0
PAGE_ROWS: Final = 100
CHECKED_BYTES: Final = 64 * KIB
"""A larger task is checked against its topic's limit before its row is written."""

log = logging.getLogger(__name__)


@cache
def _row_model() -> Any:
    """The model has a registry of its own, so that it needs no migration."""

    class OutboxRow(models.Model):
        id = models.BigAutoField(primary_key=True)
        aggregatetype = models.CharField(max_length=255)
        aggregateid = models.CharField(max_length=64, unique=True)
        type = models.CharField(max_length=255)
        payload = models.TextField()

        class Meta:
            apps = Apps()
            app_label = "aegis_cluster"
            db_table = TABLE

    return OutboxRow


class _AtCommit:
    """The callback of one task, for `transaction.on_commit`."""

    def __init__(self, task: PlannedTask, send: Callable[[], None]) -> None:
        self.task = task
        self.is_withdrawn = False
        self._send = send

    def __call__(self) -> None:
        if not self.is_withdrawn:
            self._send()


class _Shared:
    """The state of one database, which all threads of a process share."""

    def __init__(self) -> None:
        self.table_in: str | None = None
        """The name of the database that is known to have the table; tests use another one."""
        self.outage_until = 0.0
        self.warning = RepeatedWarning(log)


_SHARED: Final[defaultdict[str, _Shared]] = defaultdict(_Shared)


class Outbox:
    """The rows of one backend in one database.

    provide_topic: creates a missing topic, within a timeout.
    """

    def __init__(
        self,
        engine: LazyEngine,
        database: str,
        backend: str,
        provide_topic: Callable[[str, float | None], None],
    ) -> None:
        self._engine = engine
        self._database = database
        self._type = f"django.{backend}"
        self._provide_topic = provide_topic
        self._shared = _SHARED[database]

    @property
    def is_in_transaction(self) -> bool:
        connection = db.connections[self._database]
        if connection.connection is None:  # asking would connect
            return not connection.settings_dict["AUTOCOMMIT"]
        return bool(connection.in_atomic_block or not connection.autocommit)

    def add(self, task: PlannedTask, then: Callable[[], object]) -> None:
        """Insert a task in the open transaction. Raises `MessageTooLarge`.

        then: called after the commit.
        """
        if len(task.value or b"") > CHECKED_BYTES:
            self._check_size(task)
        row = _row_model()(
            aggregatetype=task.topic, aggregateid=task.name, type=self._type, payload=task.to_json()
        )
        self._insert(row)

        def send() -> None:
            self._send_at_commit(task)
            then()

        if db.connections[self._database].in_atomic_block:
            transaction.on_commit(_AtCommit(task, send), using=self._database)
        else:  # Django does not signal a manual commit
            then()

    def _insert(self, row: Any) -> None:
        connection = db.connections[self._database]
        connection.ensure_connection()
        # A transaction of SQLite that has read, if only the list of tables, waits for no other
        # writer. With manual commits none has begun yet, and releasing a savepoint would commit.
        if connection.vendor == "sqlite" and connection.connection.in_transaction:
            try:
                with transaction.atomic(using=self._database):
                    self._rows().bulk_create([row])
                return
            except db.OperationalError as error:
                if "no such table" not in str(error):
                    raise
            _execute_create(connection)
        else:
            self._create_table()
        self._rows().bulk_create([row])

    def find(self, task_id: str) -> PlannedTask | None:
        """Return a task whose row is still there."""
        topic, _, name = task_id.partition(":")
        if not (task_id.isprintable() and self._has_table()):
            return None
        row = self._rows().filter(aggregatetype=topic, aggregateid=name).first()
        return None if row is None else PlannedTask.from_json(row.payload)

    def withdraw(self, task: PlannedTask) -> bool:
        """Delete a task that the open transaction has added. Returns False for any other."""
        for _, callback, *_ in db.connections[self._database].run_on_commit:
            if isinstance(callback, _AtCommit) and callback.task.id == task.id:
                callback.is_withdrawn = True
                self._delete(task)
                return True
        return False

    def send(self, task: PlannedTask, timeout: float | None = None) -> None:
        """Enqueue a committed task, and delete its row. Raises the errors of `engine.enqueue`."""
        portal, engine = portal_and_engine(self._engine)

        async def enqueue() -> None:
            await task.enqueue(engine.session, engine.deadline(timeout))

        self._provide_topic(task.topic, timeout)
        portal.run(enqueue())
        self._delete(task)

    def tasks(self, last_id: int | None = None) -> Iterator[PlannedTask]:
        """Yield the tasks that have rows, in their order."""
        if not self._has_table():
            return
        rows = self._rows().order_by("id")
        rows = rows if last_id is None else rows.filter(id__lte=last_id)
        after = 0
        while page := list(rows.filter(id__gt=after)[:PAGE_ROWS]):
            after = page[-1].id
            yield from filter(None, (PlannedTask.from_json(row.payload) for row in page))

    async def send_leftovers(self) -> None:
        """Send the rows that are older than one sweep, for as long as a worker runs."""
        loop = asyncio.get_running_loop()
        thread = ThreadPoolExecutor(1, "aegis-outbox")  # a connection belongs to one thread
        last_id = 0
        try:
            while True:
                last_id = await loop.run_in_executor(thread, self._sweep, last_id)
                await asyncio.sleep(SWEEP_S)
        finally:
            thread.submit(db.connections.close_all)
            thread.shutdown(wait=False)

    def _sweep(self, last_id: int) -> int:
        """Send the rows up to this one, and return the newest."""
        try:
            for task in self.tasks(last_id):
                try:
                    self.send(task)
                except (InvalidTopic, KeyRequired, MessageTooLarge) as error:
                    self._shared.warning.warn(
                        "unfit", f"The task {task.id} stays in {TABLE}: {error}"
                    )
            if self._has_table():
                return int(self._rows().aggregate(last=models.Max("id"))["last"] or 0)
        except (AegisError, db.Error) as error:
            self._shared.warning.warn("sweep", f"The tasks in {TABLE} cannot be sent now: {error}")
            db.connections.close_all()
        return last_id

    def _send_at_commit(self, task: PlannedTask) -> None:
        """The transaction has committed, so nothing here may fail its request."""
        if time.monotonic() < self._shared.outage_until:
            return
        try:
            self.send(task, COMMIT_S)
        except (AegisError, db.Error) as error:
            self._shared.outage_until = time.monotonic() + OUTAGE_S
            self._shared.warning.warn(
                "commit", f"Tasks wait in {TABLE} until a worker sends them: {error}"
            )

    def _check_size(self, task: PlannedTask) -> None:
        self._provide_topic(task.topic, None)
        _, engine = portal_and_engine(self._engine)
        row, *_ = task.prepare(engine.session)
        info = engine.cluster.metadata.topic(task.topic)
        check_message(info, row_bytes(row), has_key=task.key is not None)

    def _rows(self) -> Any:
        return _row_model().objects.using(self._database).filter(type=self._type)

    def _delete(self, task: PlannedTask) -> None:
        self._rows().filter(aggregateid=task.name).delete()

    def _has_table(self) -> bool:
        connection = db.connections[self._database]
        name = str(connection.settings_dict["NAME"])
        if self._shared.table_in == name:
            return True
        if TABLE not in connection.introspection.table_names():
            return False
        if connection.vendor != "sqlite":  # there, a rollback may take the table back
            self._shared.table_in = name
        return True

    def _create_table(self) -> None:
        """On a server, another connection creates it. MySQL would commit the open transaction, and
        on PostgreSQL a race with another process would fail it."""
        if self._has_table():
            return
        connection = db.connections[self._database]
        if connection.vendor == "sqlite":
            _execute_create(connection)
            return
        with closing(db.connections.create_connection(self._database)) as other:
            other.set_autocommit(True)
            try:
                _execute_create(other)
            except db.DatabaseError:
                if TABLE not in other.introspection.table_names():
                    raise
        self._shared.table_in = str(connection.settings_dict["NAME"])


def _execute_create(connection: Any) -> None:
    """SQLite's schema editor cannot be entered within a transaction."""
    editor = connection.schema_editor()
    editor.deferred_sql = []
    statement, parameters = editor.table_sql(_row_model())
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters or None)
