"""Keys of nodes and clients: their files, and the lists of accepted keys.

The idea: a key pair has a name and two files. `NAME.key` contains the secret key and stays with its
owner. `NAME.pub` contains the public key, and is copied to every node or client that should accept
it. A list of accepted keys is a directory of `.pub` files: copy a file there to accept a key, and
delete it to withdraw the key. The keys are those of CurveZMQ (Curve25519), written in Z85 with 40
characters.

The rule it protects: a secret key is only in its file and in memory, never in an error, a log, a
`repr` or on a command line. A key file that users outside our groups can read is refused.
"""

from __future__ import annotations

import logging
import os
import re
import stat
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, NewType

import zmq
from zmq.utils import z85

from aegis_cluster.errors import ConfigError
from aegis_cluster.host import system
from aegis_cluster.host.replacing import replacing
from aegis_cluster.limits import KEY_FILE_BYTES_MAX, KEYS_PER_LIST_MAX
from aegis_cluster.security.key_owner import KeyFile

if TYPE_CHECKING:
    from aegis_cluster.config import StreamingConfig

PublicKey = NewType("PublicKey", str)
"""A public key in Z85, 40 characters."""

SECRET_SUFFIX: Final = ".key"
PUBLIC_SUFFIX: Final = ".pub"
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_NAME_ALLOWED: Final = 'letters, digits, ".", "_" and "-", at most 63 of them'
_Z85: Final = re.compile(r"[0-9a-zA-Z.\-:+=^!/*?&<>()\[\]{}@%$#]{40}")

_SECRET_CONTENT: Final = """\
# Secret key of {name} (Aegis Cluster). Whoever can read this file can act as {name}: keep it where
# it was made, readable by its owner only. Others get the public key, {name}.pub.
name = "{name}"
public = "{public}"
secret = "{secret}"
"""
_PUBLIC_CONTENT: Final = """\
# Public key of {name} (Aegis Cluster). Copy it to the nodes and clients that accept {name}.
name = "{name}"
public = "{public}"
"""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class KeyPair:
    """The name and keys of a node or client, by which it identifies itself on encrypted links."""

    name: str
    public: PublicKey
    secret: str = field(repr=False)

    def public_file(self) -> str:
        """The content of its `.pub` file."""
        return _PUBLIC_CONTENT.format(name=self.name, public=self.public)

    def secret_file(self) -> str:
        """The content of its `.key` file."""
        return _SECRET_CONTENT.format(name=self.name, public=self.public, secret=self.secret)


@dataclass(frozen=True, slots=True)
class ClientKeys:
    """The paths of a client's key files, for `StreamingEngine.connect(…, keys=…)`.

    key: the client's own key pair, a `.key` file from `aegis keys new`.
    servers: the public keys of the nodes: a directory of `.pub` files, or one such file.
    """

    key: str | Path
    servers: str | Path


# ---- pairs


def is_key_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def new_pair(name: str) -> KeyPair:
    """Create a new key pair. Raises `ConfigError` for a name that is not allowed."""
    if not is_key_name(name):
        raise ConfigError(f"{name!r} cannot name a key; allowed: {_NAME_ALLOWED}", name=name)
    public, secret = zmq.curve_keypair()
    return KeyPair(name, PublicKey(public.decode()), secret.decode())


def write_new_pair(pair: KeyPair, directory: Path) -> tuple[Path, Path]:
    """Write `NAME.key` (mode 0600) and `NAME.pub`, and return both paths. Existing files are never
    overwritten.

    Raises `ConfigError` if one of the files exists or cannot be written.
    """
    secret = directory / f"{pair.name}{SECRET_SUFFIX}"
    public = directory / f"{pair.name}{PUBLIC_SUFFIX}"
    for file in (secret, public):
        if os.path.lexists(file):
            raise ConfigError(
                f"{file} exists and is left as it is. Choose another name or directory, or move"
                " the old pair away.",
                file=str(file),
            )
    try:
        directory.mkdir(parents=True, exist_ok=True)
        _write(secret, pair.secret_file(), 0o600)
        _write(public, pair.public_file(), 0o644)
    except OSError as error:
        raise ConfigError(
            f"{error.filename or directory} cannot be written: {error.strerror}",
            file=str(error.filename or directory),
        ) from error
    return secret, public


def write_private(file: Path, content: str) -> None:
    """Write a new file with mode 0600. Raises `ConfigError`."""
    try:
        _write(file, content, 0o600)
    except OSError as error:
        raise ConfigError(f"{file} cannot be written: {error.strerror}", file=str(file)) from error


def replace_pair(pair: KeyPair, file: Path) -> None:
    """Write a secret key file (mode 0600). An existing file is replaced atomically."""
    _replace(file, pair.secret_file(), 0o600)


def write_public(pair: KeyPair, file: Path) -> None:
    """Write the public key of a pair to a file. An existing file is replaced atomically."""
    _replace(file, pair.public_file(), 0o644)


def _replace(file: Path, content: str, mode: int) -> None:
    with replacing(file) as temporary:
        _write(temporary, content, mode)


def _write(file: Path, content: str, mode: int) -> None:
    """Write a new file; it is deleted if that fails. Raises `OSError`."""
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as opened:
            opened.write(content)
            opened.flush()
            system.sync_file(opened.fileno())
    except OSError:
        file.unlink()
        raise


def is_open_to_others(status: os.stat_result) -> bool:
    """Whether strangers have access to a file with a secret.

    A group of this process counts as its own: that is how Kubernetes gives a pod its files
    (`fsGroup`), in volumes where nobody can change a mode.
    """
    if not system.has_file_modes():
        return False
    is_foreign_group = status.st_mode & stat.S_IRWXG and not system.is_in_group(status.st_gid)
    return bool(status.st_mode & stat.S_IRWXO or is_foreign_group)


def load_pair(file: Path) -> KeyPair:
    """Read a key pair from its `.key` file. Raises `ConfigError`, which never shows the contents of
    the file."""
    content, status = _read(file, " `aegis keys new` makes one.")
    if is_open_to_others(status):
        raise ConfigError(
            f"The key file {file} can be read or written by other users (mode"
            f" {stat.S_IMODE(status.st_mode):04o}). Run `chmod 600 {file}`, and make a new key if"
            " it has been so for long.",
            file=str(file),
        )
    values = _values(content, file, ("name", "public", "secret"))
    if not _fits(values["secret"], values["public"]):
        raise ConfigError(f"{file}: its public and secret key are no pair.", file=str(file))
    return KeyPair(values["name"], PublicKey(values["public"]), values["secret"])


def _fits(secret: str, public: str) -> bool:
    try:
        return bool(zmq.curve_public(secret.encode()).decode() == public)
    except zmq.ZMQError:
        return False


def load_public(file: Path) -> tuple[str, PublicKey]:
    """Read the name and public key from a `.pub` file. Raises `ConfigError`."""
    values = _values(_read(file)[0], file, ("name", "public"))
    return values["name"], PublicKey(values["public"])


def _read(file: Path, hint: str = "") -> tuple[bytes, os.stat_result]:
    """The content of a key file, and its status. Raises `ConfigError`, which ends with the hint."""
    try:
        with file.open("rb") as opened:
            return opened.read(KEY_FILE_BYTES_MAX + 1), os.fstat(opened.fileno())
    except OSError as error:
        raise ConfigError(
            f"The key file {file} cannot be read: {error.strerror}.{hint}", file=str(file)
        ) from error


def _values(content: bytes, file: Path, wanted: tuple[str, ...]) -> dict[str, str]:
    """Parse a key file that must have exactly the `wanted` fields. Raises `ConfigError`, which
    names a wrong field but never shows its value."""
    try:
        if len(content) > KEY_FILE_BYTES_MAX:
            raise ValueError
        values = tomllib.loads(content.decode("utf-8-sig"))
    except ValueError:
        raise ConfigError(f"{file} is not a key file.", file=str(file)) from None
    if set(values) != set(wanted):
        hint = " It is a secret key; use the .pub file." if "secret" in values else ""
        names = ", ".join(f"`{name}`" for name in wanted)
        raise ConfigError(f"{file} does not hold just {names}.{hint}", file=str(file))
    for key, value in values.items():
        pattern, allowed = (_NAME, _NAME_ALLOWED) if key == "name" else (_Z85, "40 signs of Z85")
        if not isinstance(value, str) or not pattern.fullmatch(value):
            raise ConfigError(f"{file}: `{key}` is not {allowed}.", file=str(file), key=key)
    return dict(values)


# ---- lists


_MISSING: Final = ("missing",)
"""The signature of a list that does not exist."""


class KeyListContents(NamedTuple):
    """The contents of a list at one moment."""

    signature: tuple[object, ...]
    """Changes whenever a file is added, removed or written."""
    names: Mapping[PublicKey, str]
    problems: tuple[str, ...]
    """One sentence about each file that is ignored."""
    files: tuple[KeyFile, ...] = ()


class KeyList:
    """A directory of `.pub` files, or one such file, that may change while it is used.

    `read` accesses the disk and may run in any thread; `take` applies its result. A file without a
    valid key accepts nobody, and is logged. All others count, so one broken file cannot keep a node
    from starting.

    path: None for a list that stays empty.

    Raises `ConfigError` if the path does not exist or cannot be read.
    """

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self._reading = KeyListContents(_MISSING, {}, ())
        if path is None:
            return
        if not path.exists():
            raise ConfigError(
                f"{path}, the list of accepted public keys, does not exist. Make the directory and"
                " copy .pub files into it.",
                path=str(path),
            )
        first = self._read(None)
        if first is None:
            raise ConfigError(f"{path} cannot be read.", path=str(path))
        self._reading = first
        self._log_problems()

    @property
    def names(self) -> Mapping[PublicKey, str]:
        """The accepted keys, each with the name of its owner."""
        return self._reading.names

    @property
    def files(self) -> tuple[KeyFile, ...]:
        return self._reading.files

    def read(self) -> KeyListContents | None:
        """Read the list from disk. Returns None if it has not changed or cannot be read."""
        return self._read(self._reading.signature)

    def take(self, reading: KeyListContents) -> bool:
        """Use this reading from now on. Returns whether a key was withdrawn."""
        withdrawn = set(self._reading.names) - set(reading.names)
        self._reading = reading
        self._log_problems()
        return bool(withdrawn)

    def _log_problems(self) -> None:
        for problem in self._reading.problems:
            log.error("%s It is ignored.", problem)

    def refresh(self) -> None:
        """Read the list and use it, for callers that may access the disk."""
        reading = self.read()
        if reading is not None:
            self.take(reading)

    def _read(self, known: tuple[object, ...] | None) -> KeyListContents | None:
        if self.path is None:
            return None
        try:
            files = _files_at(self.path)
            stats = [(file, file.stat()) for file in files]
        except FileNotFoundError:
            # A removed list accepts no key. If only a file was removed, the next call sees that.
            is_news = not self.path.exists() and known != _MISSING
            return KeyListContents(_MISSING, {}, ()) if is_news else None
        except OSError:
            return None
        signature = tuple((str(file), s.st_mtime_ns, s.st_size, s.st_ino) for file, s in stats)
        if signature == known:
            return None
        return self._parse(signature, files)

    def _parse(self, signature: tuple[object, ...], files: list[Path]) -> KeyListContents:
        names: dict[PublicKey, str] = {}
        problems = []
        valid = []
        for file in files[:KEYS_PER_LIST_MAX]:
            try:
                name, public = load_public(file)
                names[public] = name
                valid.append(KeyFile(name, public, file.name.encode(errors="replace").decode()))
            except ConfigError as error:
                problems.append(str(error))
        if left := files[KEYS_PER_LIST_MAX:]:
            problems.append(
                f"{self.path} has {len(files)} keys, and only {KEYS_PER_LIST_MAX} can be used."
                f" Remove keys that nobody needs. The first one too many is {left[0].name}."
            )
        return KeyListContents(signature, names, tuple(problems), tuple(valid))


def _files_at(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path]
    with os.scandir(path) as entries:
        names = sorted(
            entry.name
            for entry in entries
            if entry.name.endswith(PUBLIC_SUFFIX) and not entry.name.startswith(".")
        )
    return [path / name for name in names]


# ---- both ends of a link


class LinkKeys:
    """The keys to open encrypted links: our own pair, and the public keys of the other ends.

    also: public keys that are trusted besides those of `servers`.
    spares: further pairs of ours, for an end that refuses the first.
    advice: what to do if no key fits, unless that is to copy a file.
    is_credential: the keys come from the line that `aegis keys issue` prints, not from key files.
    """

    def __init__(
        self,
        own: KeyPair,
        servers: KeyList | None,
        also: tuple[PublicKey, ...] = (),
        *,
        spares: tuple[KeyPair, ...] = (),
        advice: str = "",
        is_credential: bool = False,
    ) -> None:
        self.own = own
        self.pairs = (own, *spares)
        self.advice = advice
        self.is_credential = is_credential
        self._servers = servers
        self._also = also

    @property
    def servers(self) -> list[PublicKey]:
        """The trusted public keys. `Handshakes` tries them until one fits the other end."""
        listed = self._servers.names if self._servers is not None else ()
        return sorted({*listed, *self._also})

    def refresh(self) -> None:
        """Read the list of trusted keys again."""
        if self._servers is not None:
            self._servers.refresh()


class NodeKeys:
    """The keys of a node: its own pair, and the keys that it accepts from peers and from clients.

    operator: the key of this node's supervisor, which is also accepted as a client.
    """

    def __init__(
        self, own: KeyPair, *, peers: KeyList, clients: KeyList, operator: PublicKey | None = None
    ) -> None:
        """Set up the keys. Raises `ConfigError` if a key is in both lists."""
        both = set(peers.names) & set(clients.names)
        if both:
            name = peers.names[min(both)]
            raise ConfigError(
                f"The key of {name} is in {peers.path} and in {clients.path}; a key belongs to a"
                " node or to a client, never to both. Make another one with `aegis keys new`.",
                name=name,
            )
        self.own = own
        self.for_clients = own
        """The pair of its listeners for clients."""
        self.issued: Callable[[], Mapping[str, str]] = dict
        """A callback for the public keys that the cluster has issued, each with its user."""
        self.knows_all_issued: Callable[[], bool] = lambda: True
        """A callback that gives False while the node has not caught up with its cluster since its
        start."""
        self.peers = peers
        self.clients = clients
        self.operator = operator
        self.links = LinkKeys(own, peers, (own.public,))

    def peer(self, key: PublicKey) -> str | None:
        """The name of the node with this key, which may be this node; None: no node has it."""
        return self.own.name if key == self.own.public else self.peers.names.get(key)

    def client(self, key: PublicKey) -> str | None:
        """The name of the client with this key; None: no client has it, or a node has it."""
        if self.peer(key) is not None:
            return None
        if key == self.operator:
            return "operator"
        return self.clients.names.get(key) or self.issued().get(key)

    def is_operator(self, key: PublicKey) -> bool:
        """Whether no ACL applies to the client with this key."""
        return key == self.operator


def configured_keys(config: StreamingConfig) -> ClientKeys | None:
    """The key files from `[streaming.security]`; None if it has none."""
    settings = config.security
    if settings.key is None or settings.servers is None:
        return None
    return ClientKeys(settings.key, settings.servers)


def load_client_keys(keys: ClientKeys) -> LinkKeys:
    """Load the keys of a client. Raises `ConfigError` if a file is missing or invalid, or if other
    users can read the secret key."""
    servers = KeyList(Path(keys.servers))
    if not servers.names:
        raise ConfigError(
            f"{keys.servers} has no valid public key of a node. Copy the nodes' .pub files there.",
            path=str(keys.servers),
        )
    return LinkKeys(load_pair(Path(keys.key)), servers)


def to_z85(key: bytes) -> PublicKey:
    """Convert the 32 bytes of a public key to Z85, as in key files."""
    return PublicKey(z85.encode(key).decode())
