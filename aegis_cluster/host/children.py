"""Starts and stops child processes. No other module does.

A new kind of child is a module that `start(python_command(module))` runs. It then ends with its
parent, also after `kill -9`, and needs no code for that.
"""

from __future__ import annotations

import os
import site
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import limits
from aegis_cluster.host import orphans
from aegis_cluster.host.child_log import LINE_BREAK

if TYPE_CHECKING:
    import asyncio
    from concurrent.futures import ProcessPoolExecutor

type Process = subprocess.Popen[Any]
_INSTALLED: Final = ".dist-info"
_ROOT: Final = os.path.dirname(os.path.dirname(limits.__file__))
_STANDARD: Final = os.path.dirname(subprocess.__file__)
LARGE_BUFFERS: Final = {
    "MALLOC_MMAP_THRESHOLD_": str(32 * limits.MIB),
    "MALLOC_TRIM_THRESHOLD_": str(64 * limits.MIB),
}
"""Settings for glibc's allocator, unless the environment has others. Batches have a few hundred
kilobytes. By default, glibc returns such memory to the kernel and requests it again page by page
for each batch, which took a tenth of a broker process's CPU time.
"""


_SHARE_FOR_LARGE_BUFFERS: Final = 1 / 8
"""Below this `share`, the holes between batches in the heap would cost more memory than there is.
"""
_GLIBC_THRESHOLD: Final = 128 * limits.KIB


def keep_less_memory(share: float) -> None:
    """Let the servers that start from now on keep less of the memory that they have freed.

    share: the factor, up to 1, by which a node with little memory scales its buffers.
    """
    if share < 1:
        for name, size in LARGE_BUFFERS.items():
            kept = int(int(size) * share) if share >= _SHARE_FOR_LARGE_BUFFERS else _GLIBC_THRESHOLD
            os.environ.setdefault(name, str(kept))
        os.environ.setdefault("MALLOC_ARENA_MAX", "1")


def python_command(module: str, *arguments: str, outlives_parent: bool = False) -> list[str]:
    """Return the command line that runs a module until the *thread* ends that starts it.

    It imports from the current directory only if this process does: users keep their own programs
    there, and one may be called `queue.py`.
    """
    here = {"", os.getcwd()}.intersection(sys.path)
    tie = () if outlives_parent else (orphans.__name__, str(os.getpid()))
    return [_python(), *(() if here else ("-P",)), "-m", *tie, module, *arguments]


def _python() -> str:
    """The interpreter. Within a server such as uWSGI, `sys.executable` is that server."""
    versioned = os.path.join(sys.exec_prefix, "bin", "python{}.{}".format(*sys.version_info))
    is_python = "python" in os.path.basename(sys.executable or "").lower()
    return versioned if not is_python and os.path.exists(versioned) else sys.executable


def environment(given: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return a child's environment, with which it also finds libraries that are only on `sys.path`,
    as under Bazel, pex and shiv.

    given: None: that of this process.
    """
    variables = dict(os.environ if given is None else given)
    named = [path for path in variables.get("PYTHONPATH", "").split(os.pathsep) if path]
    known = {*named, *site.getsitepackages(), site.USER_SITE, _STANDARD}
    known.add(os.path.join(_STANDARD, "lib-dynload"))
    names = {path: _names_in(path) for path in map(os.path.abspath, sys.path) if path not in known}
    if any({"aegis_cluster", "msgspec", _INSTALLED} & found for found in names.values()):
        if _ROOT not in known:  # an editable installation is on no path
            names[_ROOT] = _names_in(_ROOT)
        # These come before the standard library, which a user's `queue.py` must not replace.
        added = [
            path
            for path, found in names.items()
            if found and (_INSTALLED in found or found.isdisjoint(sys.stdlib_module_names))
        ]
        variables["PYTHONPATH"] = os.pathsep.join(named + added)
    return variables


@cache
def _names_in(path: str) -> set[str]:
    """The modules in a directory or archive, and `_INSTALLED` if an installer has filled it."""
    import pkgutil

    names = {module.name for module in pkgutil.iter_modules([path])}
    with suppress(OSError):
        names.update(_INSTALLED for name in os.listdir(path) if name.endswith(_INSTALLED))
    return names


def start(command: Sequence[str | os.PathLike[str]], **options: Any) -> Process:
    """Start a child, with pipes for its input and output unless `options` of `Popen` differ."""
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, **options}
    options["env"] = environment(options.get("env"))
    return subprocess.Popen(command, **options)


async def start_async(command: Sequence[str], **options: Any) -> asyncio.subprocess.Process:
    """Start a child whose pipes belong to the running event loop."""
    import asyncio

    pipe = subprocess.PIPE
    options["env"] = environment(options.get("env"))
    return await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, **options)


def start_server(command: Sequence[str], descriptors: Sequence[int]) -> Process:
    """Start a process of a node, which inherits these descriptors. `follow` has to be called. If a
    signal such as SIGSEGV or SIGABRT ends it, it prints where its threads were."""
    streams = {"stdin": subprocess.DEVNULL, "stderr": subprocess.STDOUT}
    variables = {**LARGE_BUFFERS, **os.environ, "PYTHONFAULTHANDLER": "1"}
    return start(command, pass_fds=descriptors, env=variables, **streams)


def start_pool(count: int) -> ProcessPoolExecutor:
    """Return a pool whose processes end with the thread that submits to it."""
    from concurrent.futures import ProcessPoolExecutor
    from multiprocessing import get_context

    return ProcessPoolExecutor(count, get_context("spawn"), orphans.die_with_parent, (os.getpid(),))


def follow(child: Process, log: Callable[[str], None]) -> int:
    """Log each record of a child's output, and then return its exit code."""
    assert child.stdout is not None
    with child.stdout as lines:
        while line := lines.readline(limits.NODE_LOG_LINE_BYTES_MAX):
            log(line.decode(errors="replace").replace(LINE_BREAK, "\n"))
    return child.wait()


def wait_or_kill(child: Process, seconds: float) -> None:
    """Wait for a child that was asked to end, and kill it after this time."""
    with suppress(subprocess.TimeoutExpired):
        child.wait(seconds)
    child.kill()
    child.wait()
