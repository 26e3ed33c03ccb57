"""Changes the product's code in the processes of a run: detours, bad disks, planted mistakes.

The idea: the product has no switches for tests. So a process of a run starts in this package, reads
the run's settings, replaces some functions, and then calls the product's own entry point.

The rule it protects: without the environment variable, none of this is ever loaded.
"""

from __future__ import annotations

import errno
import importlib
import json
import os
import socket
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import zmq

from chaos.processes.repeating import copy_requests

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

SETTINGS: Final = "AEGIS_CHAOS"
"""The environment variable with the path of the settings."""
FAIL: Final = "fail"
HANG: Final = "hang"
"""No sync returns until the order changes."""
INSTANT: Final = "instant"
"""Syncs take no time, and do nothing."""
_HANG_LOOK_S: Final = 0.02


class Patch:
    """Lets a planted mistake change a class, by the same method name as in pytest."""

    setattr = staticmethod(setattr)


def write_settings(
    path: Path, detours: Mapping[str, Mapping[str, str]], mistake: str, copies: str = ""
) -> None:
    """Write the settings of all parties of a run.

    detours: party -> intended endpoint -> endpoint to connect to.
    mistake: "module:function" to be planted in shards, or "".
    copies: the address to which shards copy the requests of clients, or "".
    """
    content = {"detours": detours, "mistake": mistake, "copies": copies}
    path.write_text(json.dumps(content, indent=1), encoding="utf-8")


def disk_order(settings: Path, party: str) -> Path:
    """The file that controls a node's disk: it contains milliseconds of delay, or a word."""
    return settings.parent / f"{party}.disk"


def install(party: str, *, shard: Collection[str] = ()) -> None:
    """Apply the settings for this party to the present process.

    shard: in the process of a shard, the endpoints at which its node serves clients.
    """
    path = Path(os.environ[SETTINGS])
    settings = json.loads(path.read_text(encoding="utf-8"))
    _redirect(settings["detours"].get(party, {}))
    if shard:
        _obey(disk_order(path, party))
        if settings["copies"]:
            copies = zmq.Context[Any].instance().socket(zmq.PUSH)
            copies.linger = 0
            copies.connect(settings["copies"])
            recv = copy_requests(party, shard, copies)
            Patch.setattr(zmq.Socket, "recv", recv)  # for earlier releases
            Patch.setattr(importlib.import_module("aegis_cluster.network.zeromq"), "_RECEIVE", recv)
        if settings["mistake"]:
            module, _, name = settings["mistake"].partition(":")
            getattr(importlib.import_module(module), name)(Patch())


def _redirect(detours: Mapping[str, str]) -> None:
    """Send every connection of this process through its detour. Release 0.7 uses no libzmq for
    links without keys."""
    by_zeromq, plainly = zmq.Socket.connect, socket.socket.connect_ex

    def connect(self: zmq.Socket[Any], address: str) -> Any:
        return by_zeromq(self, detours.get(address, address))

    def connect_ex(self: socket.socket, address: tuple[str, int]) -> int:
        wanted = "tcp://{}:{}".format(*address)
        host, port = detours.get(wanted, wanted).removeprefix("tcp://").split(":")
        return plainly(self, (host, int(port)))

    Patch.setattr(zmq.Socket, "connect", connect)
    Patch.setattr(socket.socket, "connect_ex", connect_ex)


def _obey(order: Path) -> None:
    """Delay syncs as the file says, or let one fail."""
    # Imported here, since clients of an older release import this module, too, and lack this class.
    from aegis_cluster.storage.files.disk import RealFile

    right = RealFile.fdatasync

    def ordered() -> str:
        try:
            return order.read_text(encoding="utf-8")
        except FileNotFoundError:
            return ""

    def fdatasync(self: RealFile) -> None:
        while (wanted := ordered()) == HANG:
            time.sleep(_HANG_LOOK_S)
        if wanted == INSTANT:
            return
        if wanted == FAIL:
            order.unlink(missing_ok=True)
            raise OSError(errno.EIO, "the run makes this sync fail")
        if wanted:
            time.sleep(int(wanted) / 1000)
        right(self)

    Patch.setattr(RealFile, "fdatasync", fdatasync)
