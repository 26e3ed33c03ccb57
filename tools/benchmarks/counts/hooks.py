"""Prepares a shard or a client for counting, at its start. The previous release runs this, too."""

from __future__ import annotations

import mmap
import os
import signal
import sys
import time
from array import array
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

DIRECTORY: Final = "AEGIS_COUNTS_DIRECTORY"
"""The variable that names the directory for the counters, which have a file for each process."""
VALGRIND: Final = "AEGIS_COUNTS_VALGRIND"
"""If this variable is set, valgrind counts instructions, and nothing else is counted."""
SLOWDOWN: Final = 10_000
"""While requests are counted, the shards' clocks run slower by this factor. Otherwise the counts
would depend on the machine's speed, by the ticks that pass and the commits that count as slow."""
SWITCH: Final = signal.SIGUSR2
"""Begins and ends that."""
POLL_MS_MAX: Final = 500
"""The longest sleep, since the supervisor expects signs of life in real time."""
COMMITS, SYNCS, MESSAGES, ITERATIONS = NAMES = ("commits", "syncs", "messages", "iterations")

_NETWORK: Final = "aegis_cluster.broker.network"
_SOCKETS: Final = (
    (f"{_NETWORK}.plain_sockets:PlainSockets", f"{_NETWORK}.zeromq_sockets:ZeroMQSockets")
    if find_spec(f"{_NETWORK}.plain_sockets")  # in the previous release
    else (f"{_NETWORK}.sockets:Sockets",)
)
_IN_SHARDS: Final = {
    "aegis_cluster.storage.shard.rounds:GroupCommitter.sync": SYNCS,
    **{f"{kind}.{call}": MESSAGES for kind in _SOCKETS for call in ("send_peer", "reply")},
    "aegis_cluster.broker.loop:ShardLoop._turn": ITERATIONS,
}
_IN_CLIENTS: Final = {
    "aegis_cluster.client.connection.link:Link.send": MESSAGES,
    "asyncio.base_events:BaseEventLoop._run_once": ITERATIONS,
}


def install() -> None:
    is_shard = "aegis_cluster.node.shard_main" in sys.orig_argv
    directory = Path(os.environ[DIRECTORY])
    if VALGRIND not in os.environ:
        _count_calls(directory / str(os.getpid()), is_shard=is_shard)
    elif os.environ[VALGRIND] != str(os.getpid()):
        _restart_in_valgrind(directory)
    if is_shard:
        signal.signal(SWITCH, SlowClock().switch)


def read(directory: Path, pid: int) -> dict[str, int]:
    """Return the counts of a process so far."""
    return dict(zip(NAMES, array("Q", (directory / str(pid)).read_bytes()), strict=True))


def _wrap(name: str, wrapper: Callable[..., Any]) -> None:
    """Replace "module:function" or "module:Class.method". The wrapper gets the original first."""
    module, _, path = name.partition(":")
    owner_name, _, attribute = path.rpartition(".")
    owner = getattr(import_module(module), owner_name) if owner_name else import_module(module)
    original = getattr(owner, attribute)
    setattr(owner, attribute, lambda *args, **kwargs: wrapper(original, *args, **kwargs))


def _count_calls(path: Path, *, is_shard: bool) -> None:
    path.write_bytes(bytes(array("Q", [0] * len(NAMES))))
    with path.open("r+b") as file:
        counts = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

    def counting(name: str) -> Callable[..., Any]:
        def call(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            counts[NAMES.index(name)] += 1
            return original(*args, **kwargs)

        return call

    def commit(original: Callable[..., None], replica: Any, index: int) -> None:
        counts[NAMES.index(COMMITS)] += replica.leadership is not None
        original(replica, index)

    for function, name in (_IN_SHARDS if is_shard else _IN_CLIENTS).items():
        _wrap(function, counting(name))
    if is_shard:
        _wrap("aegis_cluster.raft.core:Core.commit", commit)


def _restart_in_valgrind(directory: Path) -> None:
    options = [
        "--tool=callgrind",
        "--quiet",
        "--instr-atstart=no",
        "--fair-sched=yes",
        f"--callgrind-out-file={directory}/%p",
        f"--vgdb-prefix={directory}/vgdb",
    ]
    environment = os.environ | {VALGRIND: str(os.getpid()), "PYTHONHASHSEED": "0"}
    os.execvpe("valgrind", ["valgrind", *options, *sys.orig_argv], environment)


class SlowClock:
    """The clock of a shard's loop. `switch` makes it slow, and then normal again. Syncs always
    count as quick."""

    def __init__(self) -> None:
        self._divisor = 1
        self._sign_of_life: Callable[[], None] = lambda: None
        self._switched_ms = self._shown_ms = time.monotonic_ns() // 10**6
        vars(import_module("aegis_cluster.broker.loop"))["monotonic_ms"] = self._now_ms
        _wrap("aegis_cluster.broker.sync_pace:SyncPace.note", lambda note, pace, _: note(pace, 0))
        _wrap("aegis_cluster.network.shard_board:ShardHeartbeats.turned", self._turned)
        for kind in _SOCKETS:
            _wrap(f"{kind}.poll", self._poll)

    def switch(self, *_: object) -> None:
        self._shown_ms = self._now_ms()
        self._switched_ms = time.monotonic_ns() // 10**6
        self._divisor = SLOWDOWN if self._divisor == 1 else 1

    def _now_ms(self) -> int:
        return self._shown_ms + (time.monotonic_ns() // 10**6 - self._switched_ms) // self._divisor

    def _turned(self, original: Callable[..., None], *args: Any) -> None:
        self._sign_of_life = partial(original, *args)
        self._sign_of_life()

    def _poll(self, original: Callable[..., None], sockets: Any, timeout_ms: int) -> None:
        self._sign_of_life()
        original(sockets, min(timeout_ms * self._divisor, POLL_MS_MAX))
