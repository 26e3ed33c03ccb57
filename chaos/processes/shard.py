"""Runs a shard of the product, after the changes that the run's settings ask for."""

from __future__ import annotations

import sys
from pathlib import Path

from aegis_cluster.config import control_endpoint, data_endpoint
from aegis_cluster.node.shard_main import main
from aegis_cluster.node_config import load_node_config
from chaos.processes.injection import install

if __name__ == "__main__":
    config = load_node_config(Path(sys.argv[sys.argv.index("--config") + 1]))
    for_clients = {
        endpoint(*config.address, shard)
        for shard in range(config.shards)
        for endpoint in (control_endpoint, data_endpoint)
    }
    install(config.name, shard=for_clients)
    sys.exit(main())
