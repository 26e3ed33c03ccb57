"""Lets the months of one seed pass, and reports what the checkers have found.

The idea: a run is a row of bursts, with more than a week between them. In each, residents work and
visitors come and go, sometimes after an outage. After each rest, all that has a retention has
expired, so the live data is always the same, and `usage` counts what every process holds.
"""

from __future__ import annotations

import asyncio
import tempfile
import traceback
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import InvariantBroken
from aegis_cluster.testing.report import Report, Verdict
from aegis_cluster.testing.simulator.gateways import SimulatedGateway
from aegis_cluster.testing.simulator.scheduler import Runaway
from aegis_cluster.testing.world import simulated
from chaos.age import short_lived
from chaos.age.environment import DAY_S, Life, Stuck
from chaos.age.findings import CHECKERS, Finding
from chaos.age.growth import growing
from chaos.age.plan import YOUTH, draw_plan, small_limits
from chaos.age.usage import Usage

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.engine import StreamingEngine
    from chaos.age.absences import Absence
    from chaos.age.plan import Outage, Plan

ABSENCES: Final = {0: 2, 2: YOUTH}
"""The bursts before which readers leave, and those before which they return, 15 days later or more.
The first absence has a power cut. During the second, the coordinators stay the same."""
BURSTS_A_MONTH: Final = 4


@dataclass(slots=True)
class AgeReport(Report):
    """The result of a run. Known faults are among the findings, but do not fail it."""

    findings: list[Finding] = field(default_factory=list)
    usages: list[Usage] = field(default_factory=list)

    @property
    def known(self) -> list[str]:
        """The known faults that the run has shown."""
        return sorted({finding.known_as for finding in self.findings if finding.known_as})


def run_seed(
    seed: int, plan: Plan | None = None, *, notify: Callable[[str], object] = lambda _: None
) -> AgeReport:
    """Run one seed to its end. Errors of the cluster are reported, not raised. notify: gets a line
    about the progress, once in a simulated month."""
    plan, report = plan or draw_plan(seed), AgeReport(seed)
    with (
        tempfile.TemporaryDirectory(prefix="aegis-age-") as directory,
        small_limits(plan),
        simulated(seed, nodes=plan.nodes) as world,
        world.scheduler.surroundings,
    ):
        life = Life(world)
        try:
            _Months(life, plan, Path(directory), report.usages).run(notify)
        except Stuck as error:
            life.find("the run cannot go on", error)
        except (Runaway, MemoryError) as error:
            report.fail(Verdict.RUNAWAY, [f"{type(error).__name__}: {error}"])
        except InvariantBroken, Exception:  # noqa: BLE001 - each is a finding of this run
            report.fail(Verdict.CRASH, traceback.format_exc(limit=-8).splitlines())
        life.begin("the end")
        report.findings, report.acts = list(life.findings), life.acts
        report.trace, report.events = world.trace, world.scheduler.events
        report.counts = {"days": int(world.now / DAY_S), "lived_s": int(life.lived_s)}
    for finding in report.findings:
        if finding.known_as is None:
            report.fail(CHECKERS[finding.checker], [str(finding)])
    return report


class _Months:
    """The course of one run."""

    def __init__(self, life: Life, plan: Plan, directory: Path, usages: list[Usage]) -> None:
        self._life = life
        self._plan = plan
        self._directory = directory
        self._usages = usages
        self._absences: list[Absence] = []
        life.begin("the start")
        self._host = life.connect("host")
        """Its engine is used by one visitor of each kind in every burst."""

    def run(self, notify: Callable[[str], object]) -> None:
        life, plan = self._life, self._plan
        self._settle()
        for burst in range(plan.bursts):
            if burst in ABSENCES.values():
                self._come_back()
            if burst in ABSENCES:
                self._leave()
            if burst in plan.outages:
                self._suffer(plan.outages[burst])
            life.begin("a burst")
            life.work()
            self._visit(burst)
            life.begin("a rest")
            life.rest()
            if burst >= YOUTH:
                self._usages.append(self._count())
            if (burst + 1) % BURSTS_A_MONTH == 0:
                day = life.world.now / DAY_S
                notify(f"seed {life.world.seed}: day {day:.0f}, burst {burst + 1} of {plan.bursts}")
        life.begin("the last burst")
        life.work()
        life.findings += growing(self._usages)

    def _settle(self) -> None:
        life = self._life
        residents = [kind(self._directory, life.world.kafka) for kind in self._plan.residents]
        life.do(lambda engine: engine.create_topic(short_lived.TOPIC))
        life.do_all(resident.prepare for resident in residents)
        for resident in residents:
            life.move_in(resident)
        life.work()  # a program that is still starting may fail in an outage

    def _leave(self) -> None:
        self._life.begin("readers leave")
        self._absences = [kind() for kind in self._plan.absences]
        self._life.do_all(absence.leave for absence in self._absences)

    def _suffer(self, outage: Outage) -> None:
        self._life.begin(outage.__name__)
        outage(self._life)
        self._life.work()

    def _come_back(self) -> None:
        self._life.begin("readers return")
        wrong = self._life.do_all(absence.come_back for absence in self._absences)
        self._life.findings += [Finding("vanished", text) for text in wrong if text]

    def _visit(self, burst: int) -> None:
        """Let each kind of visitor come twice: to the host, and in a new process."""
        life, host = self._life, self._host

        async def visits(engine: StreamingEngine) -> None:
            number = f"{burst:03}{int(engine is host.engine)}"
            await asyncio.gather(
                *(
                    visit(engine, f"visit-{visit.__name__}-{number}", life.world.kafka)
                    for visit in self._plan.visitors
                )
            )

        hosted = host.program.start(visits(host.engine))
        life.do(visits)
        life.results([hosted])

    def _count(self) -> Usage:
        life, usage = self._life, Usage()
        for node in life.world.nodes:
            usage.count_disk(node)
        usage.count_shards(life.elder)
        for gateway in life.elder.gateways:
            if isinstance(gateway, SimulatedGateway) and gateway.program is not None:
                usage.count_program("gateway", gateway.program, gateway._server.factory)
        for client in life.clients:
            if client.is_counted:
                usage.count_program(client.program.name, client.program, client.engine)
        usage.count_directory(self._directory)
        usage.count_modules()
        life.do(usage.count_records)
        return usage
