"""Upgrades a cluster of the last release to today's program, and back, while clients of both work.

A seed gives a directory with a history and a verdict. `programs` gets the old release from the
project's history. `schedule` decides which node is restarted when, with which program and how, and
`cluster` does it with an operator's commands. `client` runs `workloads` in a process of each
release, and `checks` judges what they saw. Nodes, clients and checks of `chaos.processes` are used
where possible. `simulated` does the same with simulated clusters, and has both programs in one
process (`release_loader`).

Client processes run under both releases, so they use only what both have.
"""
