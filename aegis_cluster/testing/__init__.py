"""Simulated clusters and checks, for our own tests and for those of users.

A seed (or a `plan.Plan`) gives a `report.Report`. Real brokers and stores run on simulated
disks, networks and clocks, with clients whose history is checked.

    from aegis_cluster.testing.simulation import run_seed
    report = run_seed(7)       # report.verdict, .problems, .trace

    from aegis_cluster.testing import TopologyTestDriver
    driver = TopologyTestDriver(processor)    # a stream processor without a cluster

    from aegis_cluster.testing import simulated
    with simulated(seed=7) as world:          # your own coroutines, with a simulated cluster
        world.run(main(world.bootstrap))

`sandbox` and the Kafka brokers are real nodes for the tests of applications. `local_chaos` causes
faults in the real nodes of a local cluster.
`simulator` has the simulated time, machines, networks, programs and faults. `load` has the clients,
and `verdicts` has the checks of what they did and saw.

The rule: a seed repeats every failure. So no simulation reads a real clock, and all random
numbers come from the seed.
"""

from __future__ import annotations

from aegis_cluster.basics.lazy_imports import lazy_imports

# On first use, so that the simulator does not load stream processing.
__all__, __getattr__ = lazy_imports(
    __name__, {"sandbox.sandbox": "Sandbox", "topology": "TopologyTestDriver", "world": "simulated"}
)
