"""Processes that measure the machine: `python -m aegis_cluster.bench.probe …`.

write PATH BYTES SECONDS    append and fdatasync repeatedly; print MB/s and p50 in ms
echo                        print the address, then send small replies to requests
keep PATH [PORT]            print a port; reply to each write when it is on disk here, and at the
                            follower that listens at PORT
"""

from __future__ import annotations

import itertools
import os
import socket
import statistics
import sys
import time
from typing import Final

import zmq

from aegis_cluster.host import system


def write(path: str, size: int, seconds: float) -> None:
    """Append to a new file, which is removed at the end."""
    data = os.urandom(size)
    took = []
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_TRUNC)
    try:
        start = time.perf_counter()
        while (before := time.perf_counter()) < start + seconds:
            os.write(file, data)
            system.sync_data(file)
            took.append(time.perf_counter() - before)
        total = time.perf_counter() - start
    finally:
        os.close(file)
        os.remove(path)
    mb_s = len(took) * size / total / 1e6
    sys.stdout.write(f"{mb_s} {statistics.median(took) * 1000}\n")


def echo() -> None:
    """Answer messages that begin with `back`, and ignore others, until killed."""
    router = zmq.Context().socket(zmq.ROUTER)
    port = router.bind_to_random_port("tcp://127.0.0.1")
    sys.stdout.write(f"tcp://127.0.0.1:{port}\n")
    sys.stdout.flush()
    while True:
        origin, word, *_ = router.recv_multipart(copy=False)
        if word.bytes == b"back":
            router.send_multipart([origin.bytes, b"ok"])


SECTOR_BYTES: Final = 512
JOURNAL_BYTES: Final = 2**20


def keep(path: str, follower_port: int | None = None) -> None:
    """Store the writes of one connection in the cheapest way, until it ends: no log format, no
    checks, and a file whose blocks are already there, so that a sync changes no metadata."""
    file = os.open(path, os.O_CREAT | os.O_WRONLY)
    os.write(file, bytes(JOURNAL_BYTES))
    system.sync_file(file)
    follower = None if follower_port is None else connect(follower_port)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sys.stdout.write(f"{listener.getsockname()[1]}\n")
        sys.stdout.flush()
        writer, _ = listener.accept()
    for position in itertools.cycle(range(0, JOURNAL_BYTES, SECTOR_BYTES)):
        if not (data := writer.recv(SECTOR_BYTES)):
            return
        if follower is not None:
            follower.send(data)
        system.write_at(file, (data,), position)
        system.sync_data(file)
        if follower is not None:
            follower.recv(1)
        writer.send(b"k")


def connect(port: int) -> socket.socket:
    """Return a connection to `keep`."""
    connection = socket.create_connection(("127.0.0.1", port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


if __name__ == "__main__":
    _, role, *arguments = sys.argv
    if role == "write":
        write(arguments[0], int(arguments[1]), float(arguments[2]))
    elif role == "echo":
        echo()
    else:
        keep(arguments[0], *map(int, arguments[1:]))
