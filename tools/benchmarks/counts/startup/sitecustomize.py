"""Python runs this at the start of every process that has this directory on its path."""

import sys

if {"aegis_cluster.node.shard_main", "tools.benchmarks.player"}.intersection(sys.orig_argv):
    from tools.benchmarks.counts import hooks

    hooks.install()
