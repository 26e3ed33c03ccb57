"""Prints the plan of a deployment, for people or as JSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Final

from aegis_cluster.cli.output.terminal import say, write_json
from aegis_cluster.monitoring.explain.findings import pluralize

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.cli.plan.preview import Preview
    from aegis_cluster.client.plans import PartPlan

_COLOURS: Final = {"migrated": "yellow", "recomputed": "yellow", "rejected": "red"}


def show(preview: Preview, *, passes: bool, as_json: bool) -> None:
    would_start = preview.passes(is_strict=False)
    if as_json:
        parts = [asdict(plan) for plan in preview.plans]
        remarks = {"warnings": preview.warnings, "notes": preview.notes}
        write_json({"would_start": would_start, "passes": passes, "parts": parts, **remarks})
        return
    for plan in preview.plans:
        say(f"{plan.kind} {plan.name}: {_label(plan)}", colour=_COLOURS.get(plan.outcome))
        if details := list(_details(plan)):
            say(*details)
    _show_remarks(preview)
    counts = Counter(map(_label, preview.plans))
    summary = ", ".join(f"{count} {label}" for label, count in counts.items()) or "no state"
    verdict = "would start" if would_start else "would be rejected"
    strictly = ", but --strict fails it" if would_start and not passes else ""
    say(f"{pluralize(len(preview.plans), 'part')}: {summary}. The deployment {verdict}{strictly}.")


def show_saved(preview: Preview, file: Path, *, as_json: bool) -> None:
    if as_json:
        parts = [{"kind": part.kind, "name": part.name} for part in preview.definitions]
        remarks = {"warnings": preview.warnings, "notes": preview.notes}
        write_json({"file": str(file), "parts": parts, **remarks})
    else:
        _show_remarks(preview)
        say(f"Saved {pluralize(len(preview.definitions), 'definition')} to {file}.")


def _show_remarks(preview: Preview) -> None:
    for warning in preview.warnings:
        say(f"Warning: {warning}")
    for note in preview.notes:
        say(f"Note: {note}")


def _label(plan: PartPlan) -> str:
    return "new" if plan.is_new and not plan.refusals else plan.outcome


def _details(plan: PartPlan) -> Iterator[str]:
    yield from (f"  changed: {change}" for change in plan.changes)
    yield from (f"  start: {action}" for action in plan.actions)
    if plan.reread:
        yield f"  reads: up to {pluralize(plan.reread, 'record')}"
    elif plan.reread is None and plan.outcome == "recomputed":
        yield "  reads: all of its input"
    yield from (f"  loses: {loss}" for loss in plan.losses)
    yield from (f"  warning: {warning}" for warning in plan.warnings)
    yield from (f"  refused: {refusal}" for refusal in plan.refusals)
