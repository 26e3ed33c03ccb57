"""One run: nodes, proxies and clients start, faults happen and end, and a last read is judged.

The idea: one directory has everything for a later look: `plan.json` with the seed, the history, the
node files, the nodes' logs and data, the clients' output, and the verdicts. `recheck` judges such a
directory again, for example with better checks.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.engine import StreamingEngine, TopicConfig
from aegis_cluster.errors import AegisError
from chaos.keys import about_keys, using_keys
from chaos.processes.banking import account_topics
from chaos.processes.checks import Judgement, Verdict, judge, overall
from chaos.processes.clients import ClientProcess
from chaos.processes.cluster import ProcessCluster, environment
from chaos.processes.ending import Ending
from chaos.processes.faults import Adversary
from chaos.processes.injection import write_settings
from chaos.processes.links import Links
from chaos.processes.recording import TOPIC, Recorder, load
from chaos.processes.schedule import CLIENTS, TRANSACTIONS

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from chaos.processes.schedule import Plan

READY_S: Final = 120.0
HEAL_S: Final = 90.0
STEP_POLL_S: Final = 0.2
BROKEN: Final = re.compile(r"Traceback|InvariantBroken")
LINES_SHOWN: Final = 12
NEVER_STARTED: Final = "the cluster did not start"


@dataclass(slots=True)
class Run:
    """Carries out a plan in a new directory.

    notify: called with a line about each event.
    mistake: "module:function" to be planted in every shard, to prove that the checks find it.
    """

    plan: Plan
    directory: Path
    notify: Callable[[str], None]
    mistake: str = ""

    def run(self) -> list[Judgement]:
        """Run everything; return the results of the checks."""
        self.directory.mkdir(parents=True)
        content = json.dumps(self.plan.to_json(), indent=1)
        (self.directory / "plan.json").write_text(content, encoding="utf-8")
        recorder = Recorder(self.directory, "run")
        try:
            with using_keys(self.directory, self.plan.keys):
                self._carry_out(recorder)
        finally:
            recorder.close()
        return recheck(self.directory)

    def _carry_out(self, recorder: Recorder) -> None:
        cluster = ProcessCluster(self.directory, shards=self.plan.shards, keys=self.plan.keys)
        links = Links(self.plan.seed)
        parties = [*cluster.nodes, *CLIENTS]
        detours = {
            party: links.detours(
                party, {name: cluster.addresses(name) for name in cluster.nodes if name != party}
            )
            for party in parties
        }
        needs_copies = self.plan.keys and self.plan.workload == TRANSACTIONS
        copies = links.take_copies() if needs_copies else ""
        write_settings(cluster.settings, detours, self.mistake, copies)
        clients = {
            party: ClientProcess(
                party,
                self.directory,
                self._options(cluster),
                self.plan.seed,
                environment=environment(cluster.settings),
            )
            for party in CLIENTS
        }
        stage = _Stage(self.plan, cluster, links, clients, recorder, self.notify)
        try:
            stage.play()
        finally:
            for client in clients.values():
                client.kill()
            cluster.close()
            links.close()
        stage.collect_errors()

    def _options(self, cluster: ProcessCluster) -> dict[str, object]:
        return {
            "bootstrap": cluster.bootstrap,
            "directory": str(self.directory),
            "workload": self.plan.workload,
            "partitions": self.plan.partitions,
            "pause_s": self.plan.pause_s,
        }


class _Stage:
    """Everything that exists during a run."""

    def __init__(
        self,
        plan: Plan,
        cluster: ProcessCluster,
        links: Links,
        clients: dict[str, ClientProcess],
        recorder: Recorder,
        notify: Callable[[str], None],
    ) -> None:
        self._plan = plan
        self._cluster = cluster
        self._links = links
        self._clients = clients
        self._recorder = recorder
        self._show = notify
        self._begun = time.monotonic()
        self._adversary = Adversary(
            cluster, links, clients, plan.partitions, self._notify, self._not_healed
        )
        self._ending = Ending(
            cluster.bootstrap, list(clients.values()), recorder, self._notify, self._not_healed
        )

    def play(self) -> None:
        """Run from the first start of the nodes to the last read."""
        if not self._begin():
            return
        for step in self._plan.steps:
            mends = [self._adversary.strike(fault) for fault in step.faults]
            self._let_pass(step.seconds)
            for mend in reversed(mends):
                mend()
        self._heal()
        self._end()

    def _begin(self) -> bool:
        cluster = self._cluster
        cluster.format()
        for name in cluster.nodes:
            cluster.start(name)
        unhealthy = cluster.wait_whole(seconds=READY_S) or asyncio.run(self._create_topic())
        if unhealthy:
            self._not_healed(f"{NEVER_STARTED}: {'; '.join(unhealthy)}")
            return False
        self._recorder.note("topic", partitions=self._plan.partitions)
        for client in self._clients.values():
            client.start()
        self._ending.wait("writes are not acknowledged", ClientProcess.is_writing, READY_S)
        self._notify("the cluster serves, clients write")
        return True

    async def _create_topic(self) -> list[str]:
        config = TopicConfig(partitions=self._plan.partitions, replication_factor=3)
        try:
            async with StreamingEngine.connect(self._cluster.bootstrap) as engine:
                await engine.create_topic(TOPIC, config)
                for name, partitions in self._others.items():
                    config = TopicConfig(partitions=partitions, replication_factor=3)
                    await engine.create_topic(name, config)
        except AegisError as error:
            return [str(error)]
        return []

    @property
    def _others(self) -> dict[str, int]:
        """The additional topics of the workload, with their numbers of partitions."""
        return account_topics() if self._plan.workload == TRANSACTIONS else {}

    def _let_pass(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            for name in self._cluster.nodes:
                self._cluster.alive(name)
            time.sleep(min(STEP_POLL_S, max(0.0, until - time.monotonic())))

    # ---- the end

    def _heal(self) -> None:
        """End all faults, and wait until the cluster is whole. If it does not become so, the run
        continues and reads what it can, since data may be lost, too."""
        self._links.heal()
        for name in self._cluster.nodes:
            self._cluster.resume(name)
            self._cluster.start(name)
        for client in self._clients.values():
            client.resume()
            client.start()
        self._notify("healed")
        unhealthy = self._cluster.wait_whole(TOPIC, seconds=HEAL_S, notify=self._notify)
        if unhealthy:
            self._not_healed(f"{HEAL_S:.0f} s after healing: {'; '.join(unhealthy)}")

    def _end(self) -> None:
        """Let all writes end, then all readers, then read everything."""
        self._links.repeat_what_is_left()
        self._ending.stop_writes()
        self._ending.finish(self._others)
        if self._others:
            self._notify(f"{self._links.repeats_sent} requests were repeated")

    def collect_errors(self) -> None:
        """Note the errors of all clients and nodes, and links that are not as the plan says."""
        seen = self._links.mechanisms
        links = f"connections {about_keys(self._plan.keys)}: {dict(seen)}"
        self._notify(links)
        if seen.keys() - {"CURVE" if self._plan.keys else "NULL"}:
            self._recorder.note("error", who="run", what=links)
        for client in self._clients.values():
            for error in client.errors:
                self._recorder.note("error", who=client.party, what=error)
        for what in self._cluster.unexpected:
            self._recorder.note("error", who="node", what=what)
        for name in self._cluster.nodes:
            for what in broken(self._cluster.data(name)):
                self._recorder.note("error", who=name, what=what)

    def _notify(self, what: str) -> None:
        self._recorder.note("fault", what=what)
        self._show(f"{time.monotonic() - self._begun:6.1f} s  {what}")

    def _not_healed(self, what: str) -> None:
        self._recorder.note("not_healed", what=what)
        self._show(f"{time.monotonic() - self._begun:6.1f} s  NOT HEALED: {what}")


def broken(data: Path) -> list[str]:
    """The errors in a node's logs that must never happen."""
    found = []
    for file in sorted(data.glob("node.log*")):
        lines = file.read_text(errors="replace").splitlines()
        for number, line in enumerate(lines):
            if BROKEN.search(line):
                found.append("\n".join(lines[number : number + LINES_SHOWN]))
    return found


def recheck(directory: Path) -> list[Judgement]:
    """Judge the history of a directory, and write the verdicts into it."""
    judgements = judge(load(directory))
    write_verdicts(directory, judgements)
    return judgements


def write_verdicts(directory: Path, judgements: list[Judgement]) -> None:
    """Write the verdicts to `verdicts.txt`."""
    lines = [f"{overall(judgements).value}\n"]
    for judgement in judgements:
        lines.append(f"{judgement.verdict.value:8} {judgement.check}\n")
        lines += [f"    {sentence}\n" for sentence in judgement.found]
    with contextlib.suppress(OSError):  # the directory may be read-only
        (directory / "verdicts.txt").write_text("".join(lines), encoding="utf-8")


def describe(judgements: list[Judgement]) -> str:
    """Describe everything that is not valid."""
    lines = []
    for judgement in judgements:
        if judgement.verdict is not Verdict.VALID:
            lines.append(f"{judgement.verdict.value}: {judgement.check}")
            lines += [f"  {sentence}" for sentence in judgement.found]
    return "\n".join(lines) or "valid"
