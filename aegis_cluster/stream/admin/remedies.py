"""Finds all arguments that a refused start needs, by planning it with those that it is offered.

One remedy often leads to another refusal: a step that is computed again may lack records, and then
its table loses rows.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from aegis_cluster.errors import TopologyChanged
from aegis_cluster.stream.deployments.exemptions import KINDS

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.plan import DeploymentComparison
    from aegis_cluster.stream.settings import ProcessorSettings

    Compare = Callable[[ProcessorSettings], Awaitable[DeploymentComparison]]


async def whole_remedies(
    refused: DeploymentComparison, settings: ProcessorSettings, revision: int, compare: Compare
) -> list[str]:
    """Return a sentence for each way to start that takes more than one exemption of one step.

    revision: the stored one.
    """
    sentences = []
    try:
        ways = [await _completed(refused, settings, compare, keeps=False)]
        if "keep" in refused.exemptions.offered:
            ways.append(await _completed(refused, settings, compare, keeps=True))
        is_rejected = any(step.action == "rejected" for step in refused.plan.steps)
        if not ways[0] and (refused.has_edits or is_rejected) and settings.revision == revision:
            revised = replace(settings, revision=revision + 1)
            ways.append(await _completed(await compare(revised), revised, compare, keeps=False))
    except TopologyChanged:
        return []
    for final, started in filter(None, ways):
        exemptions = started.exemptions
        added = {k: exemptions.names(k) - refused.exemptions.names(k) for k in KINDS}
        arguments = [f"revision={final.revision}"] * (final.revision > settings.revision)
        if len(arguments) + sum(map(len, added.values())) > 1:
            arguments += [exemptions.remedy(kind) for kind in KINDS if added[kind]]
            how = "keeps the edited state" if added["keep"] else "accepts the losses"
            sentences.append(f"A start that {how} needs all of these: {', '.join(arguments)}.")
    return [*dict.fromkeys(sentences)]


async def _completed(
    comparison: DeploymentComparison, settings: ProcessorSettings, compare: Compare, *, keeps: bool
) -> tuple[ProcessorSettings, DeploymentComparison] | None:
    """Add the offered exemptions until nothing is refused. Returns None if they do not suffice."""
    while comparison.plan.refusals:
        exemptions = comparison.exemptions
        offered = {k: names for k, names in exemptions.offered.items() if keeps or k != "keep"}
        if "keep" in offered:
            offered = {"keep": offered["keep"]}  # which may make the others needless
        changes: dict[str, Any] = {
            kind: getattr(settings, kind) | {name: exemptions.edit_of(name) for name in names}
            for kind, names in offered.items()
        }
        if (mended := replace(settings, **changes)) == settings:
            return None
        settings = mended
        comparison = await compare(settings)
    return settings, comparison
