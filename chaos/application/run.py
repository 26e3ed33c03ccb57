"""One seed: its plan, its run, and the shortest plan that still shows a finding."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple
from unittest import mock

from aegis_cluster import AegisError
from aegis_cluster.stream.deployments import deployment
from aegis_cluster.stream.sinks.table_sink import TableSink, address_digest
from chaos.application.application import Application
from chaos.application.cluster import Cluster
from chaos.application.events import EVENTS
from chaos.application.features import FEATURES
from chaos.application.known import known_as
from chaos.application.shop import OrderHistory

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from chaos.application.findings import Finding

EVENTS_PER_SEED: Final = 4


class Plan(NamedTuple):
    """features: these run, and those that they need."""

    seed: int
    events: tuple[str, ...]
    features: tuple[str, ...] = tuple(FEATURES)

    @property
    def command(self) -> str:
        some = "" if self.features == tuple(FEATURES) else f" --features {' '.join(self.features)}"
        events = " ".join(("--events", *self.events))
        return f"python -m chaos.application --seed {self.seed} {events}{some}"


class Outcome(NamedTuple):
    """trace: a hash of all that has happened in the last cluster."""

    findings: list[Finding]
    trace: str


def draw_plan(seed: int) -> Plan:
    """At each place, the event with the lowest lot wins. So a new row changes few seeds."""

    def winner(place: int) -> str:
        return min(EVENTS, key=lambda event: Random(f"{seed} {place} {event}").random())

    return Plan(seed, tuple(map(winner, range(EVENTS_PER_SEED))))


def run(plan: Plan, notify: Callable[[str], None] = lambda _: None) -> Outcome:
    cluster, nodes = Cluster(), Random(f"nodes {plan.seed}").choice((1, 1, 1, 3))
    with _directory() as directory, cluster.running(plan.seed, nodes):
        shop, names = OrderHistory(cluster, directory), _with_needs(plan.features)
        features = [kind(name, shop) for name, kind in FEATURES.items() if name in names]
        app = Application(shop, features, notify)
        try:
            _live(app, plan)
        except (AegisError, TimeoutError) as error:
            app.report(app.finding("operator", f"fails with {error!r}"))
        return Outcome(app.findings, cluster.world.trace)


def problems_of(seed: int) -> list[str]:
    """Run a seed, and return a sentence for each finding that is no known fault."""
    plan = draw_plan(seed)
    return [
        f"{each}; to repeat: {plan.command}" for each in run(plan).findings if not known_as(each)
    ]


@contextmanager
def _directory() -> Iterator[Path]:
    """Its name differs from run to run, so it is left out of the digest that a table sink
    stores."""

    def digest(sink: TableSink) -> str:
        return address_digest(replace(sink, database=str(sink.database).replace(files, "")))

    with (
        tempfile.TemporaryDirectory(prefix="aegis-") as files,
        mock.patch.object(deployment, "address_digest", digest),
    ):
        yield Path(files)


def _live(app: Application, plan: Plan) -> None:
    for name, event in (("start", _start), *((name, EVENTS[name]) for name in plan.events)):
        app.begin(name)
        event(app, Random(f"{plan.seed} {name} {app.events.count(name)}"))
        app.store_orders()
        app.judge()


def _start(app: Application, rng: Random) -> None:
    for feature in app.features:
        feature.install()
    for feature in app.features:
        feature.start()
    app.cluster.sleep(0.2)


def _with_needs(names: Iterable[str]) -> set[str]:
    return {each for name in names for each in (name, *_with_needs(FEATURES[name].needs))}


def shrink(plan: Plan, finding: Finding) -> Plan:
    """Leave out the other features and each event, as far as the symptom stays."""

    def if_it_fails(shorter: Plan) -> Plan:
        symptoms = [(each.feature, each.symptom) for each in run(shorter).findings]
        return shorter if (finding.feature, finding.symptom) in symptoms else plan

    plan = plan._replace(events=finding.events[1:])
    if finding.feature in FEATURES:
        plan = if_it_fails(plan._replace(features=(finding.feature,)))
    for at in reversed(range(len(plan.events))):
        plan = if_it_fails(plan._replace(events=plan.events[:at] + plan.events[at + 1 :]))
    return plan
