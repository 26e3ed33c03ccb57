"""Runs a node of the product, whose shards start in this package (`shard`)."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from aegis_cluster.cli.connection import step_down
from aegis_cluster.host.orphans import die_with_parent
from aegis_cluster.node import run
from aegis_cluster.node.run import shard_command as product_command

if TYPE_CHECKING:
    from aegis_cluster.ids import ShardId
    from aegis_cluster.security.keys import PublicKey


def shard_command(
    config_file: Path | None, shard: ShardId, boot_id: str, operator: PublicKey | None = None
) -> list[str]:
    """The product's command with another module."""
    command = product_command(config_file, shard, boot_id, operator)
    command[command.index("aegis_cluster.node.shard_main")] = "chaos.processes.shard"
    return command


def main() -> int:
    """Run until SIGTERM, or until the parent process ends."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--parent-pid", type=int, required=True)
    options = parser.parse_args()
    die_with_parent(options.parent_pid)
    run.shard_command = shard_command
    return 0 if run.run_node(options.config, step_down=step_down) else 1


if __name__ == "__main__":
    sys.exit(main())
