"""A disk in memory that loses unsynced writes when the power fails; a seed decides which.

The idea: every file has two contents: what readers see, and what is stored. Writes, truncations and
changes of names are *pending* until `fdatasync` or `sync_dir` is called for their file or
directory. `crash` stores any subset of the pending ones, in any order; a write may be torn at
sector borders. `restart` ends the process without a power loss (`kill -9`) and keeps all of them.

Tests plant faults: `fail_next` makes the next matching operation raise, `before` is called before
each operation (and may raise `SimulatedCrash`), `flip_bit` damages a stored byte, `capacity` limits
the disk, and `open_files_max` the descriptors of each process. A failed sync behaves as on Linux:
its pages count as clean from then on, readable until the next crash, and no later sync writes them.

The rule it protects: the same seed and the same calls give the same disk.
"""

from __future__ import annotations

import errno
import os
import posixpath
from collections import defaultdict
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from aegis_cluster.errors import NotReady
from aegis_cluster.storage.files.descriptors import UNLIMITED

if TYPE_CHECKING:
    import random

    from aegis_cluster.storage.files.disk import Buffer

SECTOR_BYTES: Final = 512


class SimulatedCrash(BaseException):
    """Ends the simulated process. It is not an `Exception`, so no code under test handles it by
    accident."""


@dataclass(slots=True)
class _Write:
    position: int
    data: bytes


@dataclass(slots=True)
class _Truncate:
    size: int


type _Change = _Write | _Truncate


@dataclass(slots=True, eq=False)
class _Inode:
    """One file: the content that readers see, the stored content, and the changes between them."""

    content: bytearray = field(default_factory=bytearray)
    stored: bytearray = field(default_factory=bytearray)
    pending: list[_Change] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class _Directory:
    """The names that readers see, the stored names, and the changes since the last sync."""

    names: dict[str, _Node] = field(default_factory=dict)
    stored: dict[str, _Node] = field(default_factory=dict)
    changes: list[_NameChange] = field(default_factory=list)


type _Node = _Inode | _Directory
type _Entry = tuple[_Directory, str]


@dataclass(slots=True, eq=False)
class _NameChange:
    """A link, an unlink or a rename, until one of its directories is synced."""

    old: _Entry | None
    new: _Entry | None
    node: _Node

    def store(self) -> None:
        """Apply the change to the stored names, unless an earlier change that it needs was lost."""
        if self.old is not None:
            names = self.old[0].stored
            name = self.old[1]
            if names.get(name) is self.node:
                del names[name]
            elif self.new is None:
                return
        if self.new is not None:
            self.new[0].stored[self.new[1]] = self.node


@dataclass(slots=True)
class _Fault:
    operation: str
    part: str
    error: int


class SimulatedFile:
    """An open file. It cannot be used after a crash. Like a real one, it has a descriptor until it
    is closed or nothing refers to it."""

    def __init__(self, disk: SimulatedDisk, path: str, inode: _Inode) -> None:
        self._disk = disk
        self._path = path
        self._inode = inode
        self._boot = disk.boot
        self._closed = False
        self._descriptors = disk.open_files[disk.user]
        self._descriptors[self] = path

    def _operate(self, operation: str) -> None:
        if self._closed or self._boot != self._disk.boot:
            raise OSError(errno.EBADF, "the handle is closed", self._path)
        self._disk.operate(operation, self._path)

    def pwrite(self, data: Buffer, position: int) -> None:
        self.pwritev([data], position)

    def pwritev(self, buffers: Sequence[Buffer], position: int) -> None:
        data = b"".join(buffers)
        try:
            self._operate("write")
            self._disk.require_space(position + len(data) - len(self._inode.content))
        except OSError:
            self._disk.write_part(self._inode, data, position)
            raise
        self._disk.write(self._inode, data, position)

    def pread(self, size: int, position: int) -> bytes:
        self._operate("read")
        return bytes(self._inode.content[position : position + size])

    def fdatasync(self) -> None:
        try:
            self._operate("sync")
        except OSError:
            self._disk.lose_pages(self._inode)
            raise
        for change in self._inode.pending:
            _apply(self._inode.stored, change)
        self._inode.pending.clear()

    def truncate(self, size: int) -> None:
        self._operate("truncate")
        _truncate(self._inode.content, size)
        self._inode.pending.append(_Truncate(size))

    def allocate(self, size: int, *, written: int = 0) -> None:
        have = len(self._inode.content)
        missing = size - have
        if missing > 0:
            if have and self._disk.before_growth is not None:
                self._disk.before_growth(self._path)
            self.pwrite(bytes(missing), have)

    def start_sync(self) -> None:
        """Do nothing: a crash may keep any of the unsynced bytes anyway."""

    def forget(self, start: int, end: int) -> None:
        """Do nothing: this disk has no cache."""

    def size(self) -> int:
        self._operate("size")
        return len(self._inode.content)

    def close(self) -> None:
        self._closed = True
        self._descriptors.pop(self, None)


class _SimulatedLock:
    def __init__(self, disk: SimulatedDisk, path: str) -> None:
        self._disk = disk
        self._path = path

    def holds(self) -> bool:
        return self._path in self._disk.locks and self._disk.exists(os.path.dirname(self._path))

    def release(self) -> None:
        self._disk.locks.discard(self._path)


class SimulatedDisk:
    """The files and directories of one node."""

    def __init__(self, *, capacity: int | None = None) -> None:
        self.capacity = capacity
        """The limit for the size of all files together, in bytes; None for no limit."""
        self.open_files_max: int | None = None
        """The limit for the open files of each process; None for no limit."""
        self.user: int | None = None
        """The number of the shard that uses the disk now; None for the node's own process."""
        self.open_files: defaultdict[int | None, WeakKeyDictionary[SimulatedFile, str]]
        self.open_files = defaultdict(WeakKeyDictionary)
        """The open files of each process, with the paths under which they were opened."""
        self.before: Callable[[str, str], None] | None = None
        """Called with (operation, path) before each operation."""
        self.before_growth: Callable[[str], None] | None = None
        """Called with the path before a file that is not empty is allocated more space."""
        self.operations = 0
        self.inspected = False
        """While this is True, operations are not counted and do not fail, for checks from
        outside."""
        self.closed_to_jobs = False
        """While this is True, every operation raises `SimulatedCrash`, because the process that
        asks has ended."""
        self.boot = 0
        self.locks: set[str] = set()
        self._faults: list[_Fault] = []
        self._root = _Directory()
        self._pending_names: dict[_NameChange, None] = {}

    # Faults

    def operate(self, operation: str, path: str) -> None:
        """Count an operation, and raise the fault that was planted for it. All operations call
        this."""
        if self.inspected:
            return
        if self.closed_to_jobs:
            raise SimulatedCrash
        self.operations += 1
        if self.before is not None:
            self.before(operation, path)
        for fault in self._faults:
            if fault.operation == operation and fault.part in path:
                self._faults.remove(fault)
                raise OSError(fault.error, os.strerror(fault.error), path)

    def fail_next(self, operation: str, part: str = "", error: int = errno.EIO) -> None:
        """Let the next such operation on a path that contains `part` raise `error`.

        Operations: open, read, write, sync, truncate, size, make_dir, list_dir, rename, remove,
        remove_dir, sync_dir.
        """
        self._faults.append(_Fault(operation, part, error))

    def forget_faults(self) -> None:
        """Cancel all planted faults that have not happened yet."""
        self._faults.clear()
        self.before = self.before_growth = None

    def flip_bit(self, path: str, position: int, bit: int = 0) -> None:
        """Flip one bit of a file, in the stored content and in the one that readers see."""
        inode = self._inode(path)
        for content in (inode.content, inode.stored):
            if position < len(content):
                content[position] ^= 1 << bit

    def stored(self, ending: str) -> dict[str, bytes]:
        """Return what a power loss would leave of the files whose names end with `ending`."""
        return {path: bytes(inode.stored) for path, inode in self._walk() if path.endswith(ending)}

    def roll_back(self, path: str, position: int, older: bytes) -> None:
        """Restore the older content of a block, as if the disk had lost a write that it had
        confirmed."""
        inode = self._inode(path)
        for content in (inode.content, inode.stored):
            if position + len(older) <= len(content):
                content[position : position + len(older)] = older

    def cut(self, path: str, size: int) -> None:
        """Cut a file to this size, as damage."""
        inode = self._inode(path)
        for content in (inode.content, inode.stored):
            del content[size:]

    def require_space(self, more: int) -> None:
        """Raise ENOSPC if the disk has no space for this number of additional bytes."""
        if more > 0 and self.capacity is not None and self.used() + more > self.capacity:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def used(self) -> int:
        """The size of all files, in bytes."""
        return sum(len(inode.content) for _, inode in self._walk())

    def write(self, inode: _Inode, data: bytes, position: int) -> None:
        """Write data; it is pending until the next sync."""
        _write(inode.content, data, position)
        inode.pending.append(_Write(position, data))

    def write_part(self, inode: _Inode, data: bytes, position: int) -> None:
        """Write the first half of the data, as a failed write may do."""
        half = data[: len(data) // 2]
        if self.capacity is not None:
            free = max(0, self.capacity - self.used())
            half = half[: max(0, len(inode.content) + free - position)]
        if half and position <= len(inode.content):
            self.write(inode, half, position)

    def lose_pages(self, inode: _Inode) -> None:
        """Forget pending writes after a failed sync: pages count as clean, so no later sync writes
        them."""
        inode.pending = [change for change in inode.pending if isinstance(change, _Truncate)]

    def copy(self) -> SimulatedDisk:
        """Return a snapshot, which has the unsynced changes too."""
        clone = SimulatedDisk(capacity=self.capacity)
        clone._root, clone._pending_names = deepcopy((self._root, self._pending_names))
        return clone

    # The end of a process

    def restart(self) -> None:
        """End the process, but not the machine: no write is lost."""
        self._end_process()

    def crash(self, rng: random.Random) -> None:
        """Fail the power: any subset of the unsynced changes is stored, the others are lost."""
        self._end_process()
        survival = rng.choice(("all", "none", "some", "some"))
        for change in self._pending_names:
            if _survives(rng, survival):
                change.store()
        self._pending_names.clear()
        _forget_names(self._root)
        for _, inode in self._walk():
            _crash_inode(inode, rng, survival)

    def _end_process(self) -> None:
        self.boot += 1
        self.locks.clear()
        self.open_files.clear()
        self.before = None
        self._faults.clear()

    # Disk

    def _walk(self) -> list[tuple[str, _Inode]]:
        """Every file with its path, ordered by path."""
        entries: list[tuple[str, _Inode]] = []
        rest: list[tuple[str, _Node]] = [("", self._root)]
        while rest:
            path, node = rest.pop()
            if isinstance(node, _Inode):
                entries.append((path, node))
            else:
                rest += [(f"{path}/{name}", child) for name, child in node.names.items()]
        return sorted(entries, key=lambda entry: entry[0])

    def _find(self, path: str) -> _Node | None:
        node: _Node = self._root
        for name in path.strip("/").split("/"):
            if not isinstance(node, _Directory) or name not in node.names:
                return None
            node = node.names[name]
        return node

    def _require(self, path: str) -> _Node:
        node = self._find(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return node

    def _inode(self, path: str) -> _Inode:
        node = self._require(path)
        if not isinstance(node, _Inode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        return node

    def _directory(self, path: str) -> _Directory:
        node = self._require(path) if path.strip("/") else self._root
        if not isinstance(node, _Directory):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return node

    def _entry(self, path: str) -> _Entry:
        parent, name = posixpath.split(path)
        return self._directory(parent), name

    def _change(self, old: _Entry | None, new: _Entry | None, node: _Node) -> None:
        if old is not None:
            del old[0].names[old[1]]
        if new is not None:
            new[0].names[new[1]] = node
        change = _NameChange(old, new, node)
        self._pending_names[change] = None
        for directory, _ in filter(None, (old, new)):
            directory.changes.append(change)

    def open(self, path: str, *, create: bool = False) -> SimulatedFile:
        self.operate("open", path)
        if not self.inspected and not self._may_open(1):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), path)
        if create and self._find(path) is None:
            self._change(None, self._entry(path), _Inode())
        return SimulatedFile(self, path, self._inode(path))

    def make_dir(self, path: str) -> None:
        self.operate("make_dir", path)
        if self._find(path) is None:
            self._change(None, self._entry(path), _Directory())

    def list_dir(self, path: str) -> list[str]:
        self.operate("list_dir", path)
        return sorted(self._directory(path).names)

    def exists(self, path: str) -> bool:
        return self._find(path) is not None

    def rename(self, old: str, new: str) -> None:
        self.operate("rename", old)
        node = self._require(old)
        there = self._find(new)
        if isinstance(there, _Directory) and there.names:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), new)
        self._change(self._entry(old), self._entry(new), node)

    def remove(self, path: str) -> None:
        self.operate("remove", path)
        self._change(self._entry(path), None, self._inode(path))

    def remove_dir(self, path: str) -> None:
        self.operate("remove_dir", path)
        node = self._directory(path)
        if node.names:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self._change(self._entry(path), None, node)

    def sync_dir(self, path: str) -> None:
        directory = self._directory(path)
        self.operate("sync_dir", path)
        for change in directory.changes:
            if change in self._pending_names:
                del self._pending_names[change]
                change.store()
        directory.changes.clear()

    def free_bytes(self, path: str) -> int:
        self.operate("free_bytes", path)
        return 1 << 40 if self.capacity is None else max(0, self.capacity - self.used())

    def descriptors(self, more: int) -> tuple[int, int]:
        return len(self.open_files[self.user]), self.open_files_max or UNLIMITED

    def _may_open(self, count: int) -> bool:
        limit = self.open_files_max
        return limit is None or len(self.open_files[self.user]) + count <= limit

    def lock(self, path: str) -> _SimulatedLock:
        if path in self.locks:
            raise NotReady(f"{path} is held by another process; stop it first", path=path)
        self.locks.add(path)
        return _SimulatedLock(self, path)

    def directories(self, path: str = "") -> list[str]:
        """The paths of all directories below this one."""
        names = self._directory(path).names
        children = [f"{path}/{name}" for name in names if isinstance(names[name], _Directory)]
        return children + [below for child in children for below in self.directories(child)]

    def files(self) -> dict[str, bytes]:
        """The content of every file, as readers see it."""
        return {path: bytes(inode.content) for path, inode in self._walk()}


def _forget_names(directory: _Directory) -> None:
    """Show only stored names after a power loss, in every directory that can still be reached."""
    rest = [directory]
    while rest:
        current = rest.pop()
        current.names = dict(current.stored)
        rest += [node for node in current.names.values() if isinstance(node, _Directory)]


def _write(content: bytearray, data: bytes, position: int) -> None:
    if position > len(content):
        content.extend(bytes(position - len(content)))
    content[position : position + len(data)] = data


def _truncate(content: bytearray, size: int) -> None:
    if size < len(content):
        del content[size:]
    else:
        content.extend(bytes(size - len(content)))


def _survives(rng: random.Random, survival: str) -> bool:
    return survival == "all" or (survival == "some" and rng.random() < 0.5)


def _crash_inode(inode: _Inode, rng: random.Random, survival: str) -> None:
    for change in inode.pending:
        for part in _sectors(change) if isinstance(change, _Write) else [change]:
            if _survives(rng, survival):
                _apply(inode.stored, part)
    inode.pending.clear()
    inode.content = bytearray(inode.stored)


def _apply(content: bytearray, change: _Change) -> None:
    if isinstance(change, _Write):
        _write(content, change.data, change.position)
    else:
        _truncate(content, change.size)


def _sectors(write: _Write) -> list[_Write]:
    """Split a write at sector borders, since the disk stores sectors one by one."""
    parts: list[_Write] = []
    start = 0
    while start < len(write.data):
        end = start + SECTOR_BYTES - (write.position + start) % SECTOR_BYTES
        parts.append(_Write(write.position + start, write.data[start:end]))
        start = end
    return parts
