"""Installs the jars of Apache Flink, when it is run as a program."""

import sys

from aegis_cluster.errors import ConfigError
from tools.benchmarks import install

VERSION = "2.2.1"
JARS = install.PLACE / f"flink-{VERSION}"

if __name__ == "__main__":
    parts = ("clients", "streaming-java", "connector-base")
    try:
        install.jars(
            JARS.name,
            "org.apache.flink:flink-connector-kafka:5.0.0-2.2",
            *(f"org.apache.flink:flink-{part}:{VERSION}" for part in parts),
        )
    except ConfigError as error:
        sys.exit(str(error))
