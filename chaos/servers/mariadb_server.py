"""A MariaDB server for tests, from the programs that `apt-get install mariadb-server` installs.

with mariadb() as server:
    server.run("CREATE TABLE …")
    server.kill(); server.start()      # a crash and its recovery
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.testing.database_server import running
from chaos.servers.mysql_server import MySQLServer

NEEDED: Final = "This needs a MariaDB to start: apt-get install mariadb-server."
_PROGRAMS: Final = ("mariadbd", "mariadb-install-db", "my_print_defaults")
"""The server, the program that creates its files, and one that this needs."""


def is_there() -> bool:
    """Whether the machine has a MariaDB server."""
    return all(map(_binary, _PROGRAMS))


def _binary(name: str) -> str | None:
    return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")


class MariaDBServer(MySQLServer):
    """A server that can be started and stopped; its data stays in `directory`."""

    def _install(self, version: str) -> str:
        server, install, _ = map(_binary, _PROGRAMS)
        if server is None or install is None:
            raise ConfigError(NEEDED)
        self._make(install, "--auth-root-authentication-method=normal", "--skip-test-db")
        self.settings = {"innodb-log-file-size": "16M", **self.settings}
        return server


@contextmanager
def mariadb(**settings: str) -> Iterator[MariaDBServer]:
    """Run a server, and remove it at the end of the block. settings: see `MySQLServer`."""
    with running(lambda directory: MariaDBServer(directory, settings=settings)) as server:
        yield server
