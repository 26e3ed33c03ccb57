"""`aegis view run --replace`: tables that take the place of the source's materialized views."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.databases.address import Address, quoted
from aegis_cluster.databases.names import name_of
from aegis_cluster.databases.postgres import import_driver
from aegis_cluster.errors import AegisError, ConfigError, SourceUnavailable, TopicNotFound
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.removal.plan import Artifact, Removal
from aegis_cluster.schemas.catalog import POSTGRES
from aegis_cluster.stream import MaterializedView
from aegis_cluster.stream.admin import view_exchange
from aegis_cluster.stream.views import replaced_views
from aegis_cluster.stream.views.definitions import Definitions

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cli.programs.view_files import GivenViews, KeptView
    from aegis_cluster.stream.tables.specs import View
    from aegis_cluster.stream.views.replaced_views import ReplacedView

LOG = logging.getLogger(__name__)
AGAIN_S: Final = 0.5
BACKOFF: Final = Backoff(AGAIN_S, 60.0)
WAIT_S: Final = 600.0
"""How long a verification waits for a view that is behind."""
RESTORE_ATTEMPTS: Final = 20


class ViewReplacement:
    """The materialized views that one application replaces.

    given: also names those that it has replaced earlier, since readers rely on their tables.
    """

    def __init__(
        self, given: GivenViews, into: str, application_id: str, stored: Sequence[ReplacedView]
    ) -> None:
        names = [*given.existing, *(replaced_views.qualified(record.name) for record in stored)]
        self.given = replace(given, existing=names)
        self._into = into
        self._application_id = application_id
        self._stored = stored
        self._waiting: list[tuple[KeptView, View]] = []

    @classmethod
    def of(
        cls, given: GivenViews, into: str, application_id: str, *, is_asked: bool = False
    ) -> ViewReplacement | None:
        """Return None unless the application has begun to replace views, or `is_asked` to.
        Raises `ConfigError`, `SourceError`, `SourceUnavailable`."""
        source = Address.of(given.source)
        is_possible = bool(source and source.is_postgres and given.existing)
        if is_asked and (given.file or not is_possible):
            raise ConfigError("--replace needs --existing views of PostgreSQL, and no FILE.")
        if not is_possible:
            return None
        with replaced_views.transaction(given.source, writes=False) as execute:
            known = replaced_views.read(execute).values()
        stored = [each for each in known if each.application_id == application_id]
        if not (stored or is_asked):
            return None
        if name_of(into) != name_of(given.source):
            raise ConfigError(
                "A table that replaces a materialized view is in the source's database. Give --into"
                f" an address of {name_of(given.source)}."
            )
        return cls(given, into, application_id, stored)

    def address_of(self, view: KeptView) -> str:
        """Return an address at which a view's table is found, before and after it has moved."""
        name = view.definition.name
        if view.name != name.name:
            raise ConfigError(f"Only one of the views called {name.name} can be replaced.")
        schema = quoted(name.schema).replace("\\", "\\\\").replace(" ", "\\ ")
        path = f"{replaced_views.SCHEMA},{schema}"
        extensions = import_driver().extensions
        options = extensions.parse_dsn(self._into).get("options", "")
        return str(
            extensions.make_dsn(self._into, options=f"{options} -csearch_path={path}".strip())
        )

    # ---- replacing

    def check(self, views: Sequence[KeptView], *, is_asked: bool) -> None:
        """Raise `ConfigError` or `SourceError` unless a start may replace these views."""
        begun = {record.name for record in self._stored}
        if not is_asked and any(view.definition.name not in begun for view in views):
            raise ConfigError(
                f"The application {self._application_id} replaces the materialized view"
                f" {min(begun).name}. Give other views their own application with --name NAME,"
                " or replace them too with --replace."
            )
        for view in views:
            view_exchange.check(self._into, self._application_id, view.definition.name)

    async def prepare(
        self, engine: StreamingEngine, views: Sequence[KeptView], specs: Mapping[str, View]
    ) -> None:
        """Create the tables that are missing. Raises as `view_exchange.prepare` does."""
        self._waiting = []
        for view in views:
            spec = specs[view.name]
            types = {column.name: column.declared for column in spec.origin.outline.columns}
            arguments = self._into, self._application_id, view.definition, spec.key, types
            if await in_thread_to_end(partial(view_exchange.prepare, *arguments)):
                self._waiting.append((view, spec))

    async def finish(self, engine: StreamingEngine, feed: str) -> None:
        """Replace each view once its table is verified. A view goes before those that it reads,
        whose replacement would otherwise have to refresh it."""
        for view, spec in reversed(self._waiting):
            loaded_at = await self._until_verified(engine, feed, view, spec)
            await self._replace(view, loaded_at)

    async def _until_verified(
        self, engine: StreamingEngine, feed: str, view: KeptView, spec: View
    ) -> str:
        from aegis_cluster.stream.views.verify.verification import CheckedView, ViewVerification

        app = self._application_id
        target = self.address_of(view)
        verification = ViewVerification(engine, app, feed, self.given.source, target, WAIT_S)
        checked = CheckedView.of(view.name, view.whole_query, spec.origin.outline, spec.refresh_ms)
        delays = RetryDelays(BACKOFF)
        while True:
            await asyncio.sleep(AGAIN_S)
            try:
                if not (await MaterializedView(engine, f"{app}.{view.name}").freshness()).is_loaded:
                    continue
                verdict = await verification.verify(checked)
                if verdict.verdict == "equal":
                    return await asyncio.to_thread(view_exchange.next_transaction_id, self._into)
                reason = " ".join(verdict.lines(1))
                LOG.warning(
                    "View %s is not replaced yet: it is not verified. %s", view.name, reason
                )
            except TopicNotFound:  # the view has not begun yet
                continue
            except AegisError as error:
                LOG.warning("View %s is not replaced yet. %s", view.name, error)
            await delays.wait()

    async def _replace(self, view: KeptView, loaded_at: str) -> None:
        arguments = self._into, self._application_id, view.definition, loaded_at
        delays = RetryDelays(BACKOFF)
        while True:
            try:
                await in_thread_to_end(partial(view_exchange.replace_view, *arguments))
            except AegisError as error:
                LOG.warning("%s That is tried again.", error)
                await delays.wait()
            else:
                LOG.info("The materialized view %s is replaced by its table.", view.name)
                return

    # ---- restoring

    @property
    def staging_address(self) -> Address:
        """Where the offsets are, and the tables that have replaced nothing yet."""
        return Address(self._into, True, replaced_views.SCHEMA)

    def plan_restoration(self, removal: Removal, *, keeps_tables: bool) -> None:
        if keeps_tables:
            removal.notes.append(
                "No materialized view is restored, and the stored definitions stay: --keep-tables"
                " was given."
            )
            return
        by_definition = {record.definition: record for record in self._stored}
        views = [*by_definition]
        for view in Definitions(views, POSTGRES).in_order(views):
            name = f"{view.name.schema}.{view.name.name}"
            artifact = Artifact("replacement of the materialized view", name, name_of(self._into))
            removal.add([artifact], partial(self._restore, by_definition[view]))
            removal.notes.append(f"{name} will be a materialized view, which needs REFRESH.")

    async def _restore(self, record: ReplacedView) -> None:
        restore = partial(view_exchange.restore_view, self._into, record)
        for attempts_left in reversed(range(RESTORE_ATTEMPTS)):
            try:
                return await in_thread_to_end(restore)
            except SourceUnavailable:
                if not attempts_left:
                    raise
                await asyncio.sleep(AGAIN_S)
