"""The metrics of the cluster, of which each user gets those that it may see.

The rule it protects: a sample needs a permission for each name in its labels. A label that is not
known here may be a name, so only administrators get its samples.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from itertools import groupby
from typing import TYPE_CHECKING, Final

from aegis_cluster.http.access import SEE_NODES
from aegis_cluster.http.metrics.text import render
from aegis_cluster.security.acl.model import ADMINISTER, Kind, Mode, Operation, Permission
from aegis_cluster.security.acl.rules import decide

if TYPE_CHECKING:
    from aegis_cluster.http.access import RequestAccess
    from aegis_cluster.http.metrics.text import Metric

NAMES: Final = {
    "topic": Kind.TOPIC,
    "feed": Kind.TOPIC,
    "consumergroup": Kind.GROUP,
    "queue": Kind.QUEUE,
}
SEE_QUOTAS: Final = Permission(Operation.DESCRIBE_CONFIGS, Kind.CLUSTER)
PLAIN: Final = frozenset(
    {"partition", "node", "id", "address", "reason", "state", "kind", "consumer", "error"}
)
"""The labels that name nothing which has permissions, or only what other labels name too."""


def _sections_of(metric: Metric) -> tuple[str, list[tuple[Iterable[Permission], str]]]:
    """Return the lines HELP and TYPE, and the text of each run of samples with the same needs."""
    about, kind, *lines = (f"{line}\n" for line in render([metric]).split("\n")[:-1])
    runs = groupby(zip(metric.samples, lines, strict=True), lambda pair: _needs(pair[0][0]))
    return about + kind, [(needs, "".join(line for _, line in run)) for needs, run in runs]


class RenderedMetrics:
    """Rendered once for all users, in sections that need the same permissions."""

    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = [_sections_of(metric) for metric in metrics if metric.samples]

    def text_for(self, visit: RequestAccess) -> str:
        acls = visit.authorizer.acls()
        audited = set()

        @cache
        def is_shown(need: Permission) -> bool:
            if acls.mode is Mode.OFF or (need == SEE_NODES and visit.is_monitor):
                return True
            if acls.mode is Mode.ENFORCE:
                return visit.authorizer.permits(visit.caller, need)
            # Enforcing the ACLs would hide these metrics and silently disable alerts, so audit mode
            # reports one denial for each kind of resource.
            if need.kind not in audited and not decide(acls.rules, visit.caller, need).is_allowed:
                audited.add(need.kind)
                visit.allows(need)
            return True

        parts = []
        for head, sections in self._metrics:
            if shown := [text for needs, text in sections if all(map(is_shown, needs))]:
                parts += [head, *shown]
        return "".join(parts)


def _needs(labels: dict[str, str]) -> tuple[Permission, ...]:
    if "user" in labels:
        return (SEE_QUOTAS,)
    needs = tuple(
        Permission(Operation.DESCRIBE, NAMES[label], name) if label in NAMES else ADMINISTER
        for label, name in labels.items()
        if label not in PLAIN
    )
    return needs or (SEE_NODES,)
