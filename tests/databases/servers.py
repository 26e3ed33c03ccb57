"""What stands between a writer and its PostgreSQL: an address, a pooler, and a standby."""

from __future__ import annotations

import signal
import socket
import subprocess
import threading
from contextlib import closing, suppress

from aegis_cluster.testing.database_server import DatabaseServer, running
from aegis_cluster.testing.postgres_server import PostgresServer
from tests.needs import PGBOUNCER


def sql(url, *statements):
    """Run each statement as a transaction, and return the rows of the last."""
    import psycopg2

    with closing(psycopg2.connect(url)) as connection:
        connection.autocommit = True
        cursor = connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        return cursor.fetchall() if cursor.description else []


def url_of(server, database, user="postgres"):
    return f"postgresql://{user}@/{database}?host={server.directory}"


def schema_dump(server, database):
    """The schema with its owners and privileges, without the random key of each dump."""
    command = [server._bin / "pg_dump", "--schema-only", "-d", url_of(server, database)]
    lines = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    return [line for line in lines if line and not line.startswith(("\\", "--"))]


class Standby(PostgresServer):
    """A hot standby that gets nothing after its first copy, and so lacks all later commits."""

    def __init__(self, directory, primary):
        DatabaseServer.__init__(self, directory)
        self._bin = primary._bin
        self._settings = primary._settings | {"unix_socket_directories": str(directory)}
        self._run("pg_basebackup", "-d", primary.dsn, "--no-sync", "--checkpoint=fast", "-Xfetch")
        (directory / ".s.PGSQL.5432.lock").unlink()  # of the primary's socket
        (directory / "standby.signal").touch()

    def promote(self):
        sql(self.dsn, "SELECT pg_promote()")


def standby_of(primary):
    return running(lambda directory: Standby(directory, primary))


class Pooler(DatabaseServer):
    """PgBouncer in transaction mode. All its clients share one connection to the server."""

    _crash = signal.SIGKILL

    def __init__(self, directory, port, users, more):
        super().__init__(directory)
        (directory / "users").write_text("".join(f'"{n}" "{word}"\n' for n, word in users.items()))
        (directory / "pool.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={port}\n[pgbouncer]\nlisten_port = 5432\n"
            f"unix_socket_dir = {directory}\nauth_type = plain\nauth_file = {directory}/users\n"
            f"pool_mode = transaction\ndefault_pool_size = 1\nserver_login_retry = 1\n{more}\n"
        )

    def _command(self):
        return [PGBOUNCER, self.directory / "pool.ini"]

    def _answers(self):
        return (self.directory / ".s.PGSQL.5432").exists()


def pooler_for(port, users, more=""):
    return running(lambda directory: Pooler(directory, port, users, more))


class Endpoint:
    """A port that leads to one server at a time, as a hosted database's address does."""

    def __init__(self, server):
        self._server, self._sockets, self._dead = server, [], set()
        self._is_silent = False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def point_at(self, server):
        self._server = server
        for old in [*self._sockets]:
            with suppress(OSError):
                old.shutdown(socket.SHUT_RDWR)

    def fall_silent(self):
        """Drop all data without a word. The connections of this time stay dead."""
        self._is_silent = True
        self._dead.update(self._sockets)

    def answer(self):
        self._is_silent = False

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.point_at(None)
        for old in self._sockets:
            old.close()

    def _accept(self):
        with suppress(OSError):
            while client := self._listener.accept()[0]:
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._sockets += [client, server := socket.socket(socket.AF_UNIX)]
                if self._is_silent:
                    continue
                if server.connect_ex(f"{self._server.directory}/.s.PGSQL.5432"):
                    client.shutdown(socket.SHUT_RDWR)
                    continue
                for pair in (client, server), (server, client):
                    threading.Thread(target=self._copy, args=pair, daemon=True).start()

    def _copy(self, source, target):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if source not in self._dead:
                    target.sendall(data)
        if source not in self._dead:
            with suppress(OSError):
                target.shutdown(socket.SHUT_RDWR)
