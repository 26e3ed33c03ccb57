"""Namespaces for Kubernetes, without a route out, in which it can change nothing of the machine."""

from __future__ import annotations

import os
import shlex
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from chaos import control_groups

HOST: Final = "machine"
ADDRESS: Final = "10.244.0.1"
OUTSIDE: Final = "outside"
"""A network namespace that has no route to pods and services, and reaches only `OUTER_ADDRESS`."""
OUTER_ADDRESS: Final = "10.9.0.1"
_BUSY_PROCESSES: Final = 40
_KUBELET_WANTS: Final = {"vm/overcommit_memory": 1, "kernel/panic": 10, "kernel/panic_on_oops": 1}


def run(command: str) -> str:
    return subprocess.run(
        shlex.split(command), check=True, stdout=subprocess.PIPE, text=True
    ).stdout


def run_isolated(arguments: list[str]) -> int:
    """Run Python in new namespaces and control groups, which are gone when this returns."""
    with ExitStack() as stack:
        parents = control_groups.own_groups().values()
        groups = [
            stack.enter_context(control_groups.child_group(parent, "k8s")) for parent in parents
        ]
        for weight in (group / "cpu.shares" for group in groups):
            if weight.exists():  # or on a busy machine, all of Kubernetes counts as one process
                weight.write_text(str(_BUSY_PROCESSES * 1_024))
        spaces = [
            "--mount",
            "--pid",
            "--net",
            "--cgroup",
            "--uts",
            "--ipc",
            "--fork",
            "--kill-child",
        ]
        reaper = ["sh", "-c", '"$@"; exit $?', "sh"]  # the first process inherits all orphans
        command = [*control_groups.within(groups), "unshare", *spaces, *reaper, sys.executable]
        process = stack.enter_context(subprocess.Popen([*command, *arguments]))
        stack.callback(process.kill)
        return process.wait()


def is_isolated() -> bool:
    """Whether this is the process that `run_isolated` has started."""
    return os.getpid() == 2 and os.getppid() == 1 and not run("ip -oneline route show")


def prepare(scratch: Path) -> None:
    """Give the new namespaces their mounts and their network."""
    if not is_isolated():
        raise RuntimeError("These are the namespaces of the machine, which must not change.")
    _mount(scratch)
    socket.sethostname(HOST)
    _cover("/etc/hosts", f"127.0.0.1 localhost\n{ADDRESS} {HOST}\n", scratch)
    _cover("/etc/resolv.conf", f"nameserver {ADDRESS}\n", scratch)
    for command in (
        "link set lo up",
        "link add cni0 address 02:00:00:00:00:01 type bridge",
        f"address add {ADDRESS}/16 dev cni0",
        "link set cni0 up",
        "route add 10.96.0.0/16 dev cni0",
        f"netns add {OUTSIDE}",
        f"link add outer type veth peer name eth0 netns {OUTSIDE}",
        f"address add {OUTER_ADDRESS}/24 dev outer",
        "link set outer up",
        f"-n {OUTSIDE} address add 10.9.0.2/24 dev eth0",
        f"-n {OUTSIDE} link set eth0 up",
    ):
        run(f"ip {command}")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


def _mount(scratch: Path) -> None:
    run("mount -t proc proc /proc")
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    run("mount -t tmpfs tmpfs /run")
    run("umount --recursive --lazy /sys")
    run("mount -t sysfs -o ro sysfs /sys")
    run(f"mount -t tmpfs tmpfs {control_groups.ROOT}")
    for _, place, kind, options, *_ in mounts:
        if kind in ("cgroup", "cgroup2"):  # they now show only our own groups
            os.mkdir(place)
            run(f"mount -t {kind} -o {options} {kind} {place}")
    for kept in filter(Path.is_dir, Path("/opt").glob("*")):  # Python and the programs may be there
        (scratch / "opt" / kept.name).mkdir(parents=True)
        run(f"mount --rbind '{kept}' '{scratch}{kept}'")
    for folder in ("/var/lib", "/var/log", "/opt"):
        Path(f"{scratch}{folder}").mkdir(parents=True, exist_ok=True)
        run(f"mount --rbind '{scratch}{folder}' {folder}")
    # kubelet would write these settings, which are the whole machine's.
    for folder in ("vm", "kernel", "fs"):
        run(f"mount --bind -o ro /proc/sys/{folder} /proc/sys/{folder}")
    for name, value in _KUBELET_WANTS.items():
        _cover(f"/proc/sys/{name}", f"{value}\n", scratch)
    run("mount --make-rshared /")


def _cover(path: str, text: str, scratch: Path) -> None:
    file = scratch / Path(path).name
    file.write_text(text)
    run(f"mount --bind '{file}' {path}")
