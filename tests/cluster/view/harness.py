"""Several views run in one thread and communicate over loopback.

A paused view is not turned. A crashed view ends without telling the others, and starts again
without its earlier state.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any
from unittest import mock

from pysyncobj import syncobj

from aegis_cluster.errors import AegisError
from aegis_cluster.node.view import transport
from aegis_cluster.node.view import view as view_module
from aegis_cluster.node.view.transport import Setup
from aegis_cluster.node.view.view import View
from tests.ports import free_endpoints

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.node.view.leases import LeaseResult
    from aegis_cluster.node.view.replica import ViewReplica

CLUSTER_ID = "the cluster"
_STEP_S = 0.005
_STEP_S_MAX = 0.05


class SteadyTime:
    """A clock for the views that advances by a short step at most between two turns.

    So a pause of this process does not look like a silent node.
    """

    def __init__(self) -> None:
        self._now_s = self._looked_s = time.monotonic()
        self._is_in_use = False
        self._patches = [
            mock.patch.object(transport, "time", self),
            mock.patch.object(view_module, "time", self),
            mock.patch.object(syncobj, "monotonicTime", self.monotonic),
        ]

    def begin(self) -> None:
        # The time of a second cluster would be a pause of the first, which then elects anew.
        assert not self._is_in_use, "only one cluster of views can run at a time"
        self.__init__()
        self._is_in_use = True
        for patch in self._patches:
            patch.start()

    def end(self) -> None:
        self._is_in_use = False
        for patch in self._patches:
            patch.stop()

    def step(self) -> None:
        looked_s = time.monotonic()
        self._now_s += min(looked_s - self._looked_s, _STEP_S_MAX)
        self._looked_s = looked_s

    def monotonic(self) -> float:
        return self._now_s

    def __getattr__(self, name: str) -> Any:
        """Use the real functions for wall clocks and everything else."""
        return getattr(time, name)


TIME = SteadyTime()


class Views:
    """A cluster of views: nodes 1 to 3 are voters, the others are readers."""

    def __init__(self, nodes: int) -> None:
        TIME.begin()
        self.endpoints = dict(enumerate(free_endpoints(nodes), start=1))
        self.voters = {node: at for node, at in self.endpoints.items() if node <= 3}
        self.nodes = range(1, nodes + 1)
        self.views: dict[int, View] = {}
        self.paused: set[int] = set()
        self.logged: list[str] = []
        for node in self.nodes:
            self.start(node)

    def start(self, node: int) -> View:
        """Start a node without any earlier state."""
        setup = Setup(CLUSTER_ID, node, self.voters, self.endpoints[node])
        view = self.views[node] = View(setup, log=self.logged.append)
        view.announcement = {"name": f"node-{node}"}
        return view

    def crash(self, *nodes: int) -> None:
        for node in nodes:
            view = self.views.pop(node)
            if view._replica is not None:
                view._replica.end()
            view._context.destroy(linger=0)

    def close(self) -> None:
        for view in self.views.values():
            view.close()
        TIME.end()

    def turn(self) -> None:
        TIME.step()
        for node, view in self.views.items():
            if node not in self.paused:
                view.turn()
        time.sleep(_STEP_S)

    def turn_for(self, seconds: float) -> None:
        """Turn the views for this long. Use `until` to wait for a condition."""
        end = TIME.monotonic() + seconds
        while TIME.monotonic() < end:
            self.turn()

    def until(self, condition: Callable[[], object], what: str, seconds: float = 25.0) -> None:
        deadline = TIME.monotonic() + seconds
        while not condition():
            assert TIME.monotonic() < deadline, f"{what}; {self.described()}; logged: {self.logged}"
            self.turn()

    # ---- questions

    def described(self) -> dict[int, dict[str, Any]]:
        return {node: view.described() for node, view in self.views.items()}

    def replica(self, node: int) -> ViewReplica:
        replica = self.views[node]._replica
        assert replica is not None
        return replica

    def leader(self) -> int:
        """Return the leader that all running views agree on, or 0."""
        living = [view for node, view in self.views.items() if node not in self.paused]
        leaders = {view.described()["leader"] for view in living if not view.problem}
        agreed = all(not view.problem for view in living) and len(leaders) == 1
        return leaders.pop() if agreed else 0

    def is_whole(self) -> bool:
        """Return whether all views agree on a leader and see all running nodes."""
        living = [node for node in self.nodes if node in self.views]
        return bool(self.leader()) and all(
            {each["node"] for each in view.described()["nodes"] if each["up"]} >= set(living)
            for view in self.views.values()
        )

    def make_whole(self) -> int:
        """Start crashed nodes, wait until all nodes agree, and return the leader."""
        self.paused.clear()
        for node in self.nodes:
            if node not in self.views:
                self.start(node)
        self.turn()  # a node that was paused reports what it knew before
        self.until(self.is_whole, "all nodes agree")
        return self.leader()

    def ask(self, node: int, action: str, *fields: Any) -> LeaseResult | AegisError:
        """Send a lease request to one node; return the result."""
        answers: list[LeaseResult | AegisError] = []
        self.views[node].lease(action, fields, answers.append)
        self.until(lambda: answers, "an answer")
        return answers[0]

    def acquire(self, node: int, name: str, holder: str, ttl_ms: int = 5_000) -> LeaseResult:
        """Acquire a lease; try again until the view can decide, as a client does."""
        deadline = TIME.monotonic() + 25
        while TIME.monotonic() < deadline:
            answer = self.ask(node, "acquire", name, holder, 0, ttl_ms)
            if not isinstance(answer, AegisError):
                return answer
            self.turn()
        raise AssertionError(f"the view did not decide: {answer}")
