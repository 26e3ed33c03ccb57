"""Changes the Raft voters of the cluster view (live nodes and leases), as a pure function.

The idea: the voters are part of the view's table, and a replica counts with those that it has
applied. The leader writes one change at a time, of one voter, so that any majority before it and
any majority after it have a node in common (thesis §4.1). The log and all leases stay.

The rule it protects: no step needs a node that is not there to take it.
"""

from __future__ import annotations

from collections.abc import Collection


def next_voters(
    now: Collection[int], wanted: Collection[int], *, in_step: Collection[int]
) -> tuple[int, ...] | None:
    """Return the voters after the next step, or None if there is none to take now.

    in_step: the leader, which goes last, and the nodes that answer and have its log.
    """
    leader = next(iter(in_step))
    coming = [node for node in wanted if node not in now and node in in_step]
    going = sorted(set(now) - set(wanted), key=lambda node: (node in in_step, node == leader, node))
    steps = [{*now, node} for node in coming]
    if len(now) > len(wanted):
        steps += [set(now) - {node} for node in going]
    for voters in steps:
        if 2 * len(voters.intersection(in_step)) > len(voters):
            return tuple(sorted(voters))
    return None
