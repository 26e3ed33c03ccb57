"""Decodes messages for an HTTP request, with only those registry schemas that its user may read."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.http.access import request_access
from aegis_cluster.http.schemas.visibility import Visibility
from aegis_cluster.schemas.payloads import Payloads

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.schemas.jobs import SchemaSource


class UsersPayloads(Payloads):
    """Uses the schemas that the user of a request may read."""

    def __init__(self, call: HttpCall) -> None:
        gate = call.request.app.state.entrance.gate
        super().__init__(gate.session, partial(call.engine.deadline, None))
        self._visibility = Visibility(request_access(call.request))

    def source_of(self, schema_id: int, subject: str = "") -> SchemaSource | None:
        # The user has to be allowed to read all referenced schemas too.
        may_read = self._visibility.reads_whole(self._registry, schema_id, subject)
        return super().source_of(schema_id, subject) if may_read else None
