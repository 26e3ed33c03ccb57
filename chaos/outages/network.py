"""Hosts in network namespaces, and a router between them that drops packets without a word.

Host N has the address 10.0.N.2. The clients' host is the namespace of this process.
"""

from __future__ import annotations

import os
import subprocess
import sys
from typing import TYPE_CHECKING, Final, NoReturn

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

CLIENTS: Final = 9
"""The number of the clients' host."""
_ROUTER: Final = 0


def is_private() -> bool:
    """Whether this is the first process of its namespaces, and they have no network yet."""
    return os.getpid() == 1 and len(_run("ip", "-oneline", "route", "show").splitlines()) == 0


def run_privately(module: str, arguments: Iterable[str]) -> NoReturn:
    """Replace this process by one that runs a module in new namespaces. That needs root."""
    spaces = ("--net", "--pid", "--fork", "--kill-child", "--mount-proc")
    os.execvp("unshare", ["unshare", *spaces, sys.executable, "-m", module, *arguments])


def address_of(host: int) -> str:
    return f"10.0.{host}.2"


def between(node: int, other: int, only: str = "") -> list[str]:
    """The rules for the packets of two hosts, in both directions. only: a further condition."""
    ways = ((node, other), (other, node))
    return [f"ip saddr {address_of(a)} ip daddr {address_of(b)} {only}" for a, b in ways]


def opened_by(node: int, other: int, ports: range) -> list[str]:
    """The rules for the connections that one host opens to these ports of another."""
    there, back = between(node, other)
    span = f"{ports[0]}-{ports[-1]}"
    return [f"{there} tcp dport {span}", f"{back} tcp sport {span}"]


class Network:
    """The hosts of a run. Their namespaces are mounted on files in a directory."""

    def __init__(self, directory: Path, hosts: Iterable[int]) -> None:
        assert is_private(), "it would change the network of this machine"
        self._directory = directory
        directory.mkdir()
        self._create(_ROUTER)
        _run(*self.on(_ROUTER), "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        self._connect(CLIENTS)
        for host in hosts:
            self._create(host)
            self._connect(host)

    def on(self, host: int) -> list[str]:
        """The beginning of a command that runs on a host."""
        return [] if host == CLIENTS else ["nsenter", f"--net={self._file(host)}"]

    def drop(self, rules: Iterable[str]) -> None:
        """Drop the packets that match one of these rules of nftables, and no others."""
        lines = "".join(f"{rule} drop\n" for rule in rules)
        table = (
            f"table ip faults {{ chain lossy {{ type filter hook forward priority 0\n{lines}}}\n}}"
        )
        _run(*self.on(_ROUTER), "nft", "-f", "-", given=f"flush ruleset\n{table}\n")

    def close(self) -> None:
        """Unmount the namespaces, so that their files can be removed."""
        _run("umount", *map(str, self._directory.iterdir()))

    def _file(self, host: int) -> Path:
        return self._directory / str(host)

    def _create(self, host: int) -> None:
        self._file(host).touch()
        _run("unshare", f"--net={self._file(host)}", "true")

    def _connect(self, host: int) -> None:
        port, gateway = f"host{host}", f"10.0.{host}.1"
        self._ip(
            host,
            "link set lo up",
            f"link add eth0 type veth peer name {port} netns {self._file(_ROUTER)}",
            f"address add {address_of(host)}/24 dev eth0",
            "link set eth0 up",
            f"route add 10.0.0.0/16 via {gateway}",
        )
        self._ip(_ROUTER, f"address add {gateway}/24 dev {port}", f"link set {port} up")

    def _ip(self, host: int, *commands: str) -> None:
        _run(*self.on(host), "ip", "-batch", "-", given="".join(f"{line}\n" for line in commands))


def _run(*command: str, given: str = "") -> str:
    return subprocess.run(
        command, input=given, stdout=subprocess.PIPE, text=True, check=True
    ).stdout
