"""`StreamingEngine`: opens the connection to a cluster, or an embedded node, and closes it.

Every call that sends requests takes `timeout=`: seconds, "5s" or a `timedelta`; default: the
engine's `request_timeout`. It covers the whole call, with its retries. The call succeeds, or raises
`Refused` (it certainly did not happen) or `OutcomeUnknown` (it may have happened).

The connection, producers and readers are imported on first use, so that importing the engine takes
little time.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import os
import sys
import weakref
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Literal,
    NoReturn,
    Self,
)

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.failure import raise_unreported
from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.basics.options import invalid_option
from aegis_cluster.basics.payload_types import NO_TYPE
from aegis_cluster.client.fixed_arguments import copies_args, shallow_copy
from aegis_cluster.client.home_loop import OwningLoop
from aegis_cluster.client.session import (
    CALLING_THREAD,
    CLOSE_TIMEOUT_S,
    DEFAULT_ADDRESS_SESSIONS,
    IS_HANDLING_EXCEPTION,
    Session,
    close_timeout_s,
    postponing_unsent,
)
from aegis_cluster.engine.calls import (
    EngineCalls,
    checked_progress,
    topic_names,
    typed_reader,
)
from aegis_cluster.engine.channel import Channel
from aegis_cluster.errors import AegisError, ConfigError, Misuse

if TYPE_CHECKING:
    from aegis_cluster.backup.summary import BackupInfo
    from aegis_cluster.basics.payload_types import ModelT, TypeOf
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.health import Health
    from aegis_cluster.client.leases import Lease, PendingLease
    from aegis_cluster.client.location import Location
    from aegis_cluster.config import HostPort, StreamingConfig
    from aegis_cluster.engine.embedded import EmbeddedNode
    from aegis_cluster.engine.shared_directory import SharedDirectory
    from aegis_cluster.security.keys import ClientKeys, LinkKeys


log = logging.getLogger("aegis_cluster.engine")

CONNECT_NOTICE_S: Final = 3.0
"""Seconds without an answer after which the log says that the engine still tries to connect."""
FORKED_CONNECT_S: Final = 1.0
"""Seconds that a forked process waits for its first answer, before it goes on without."""


class StreamingEngine(EngineCalls):
    """The connection of an application to its cluster, made by `open` or `connect`.

    It opens at its first call, or at the beginning of an `async with` block. The end of that
    block or of its event loop closes it.
    """

    def __init__(
        self,
        *,
        bootstrap: Sequence[str] = (),
        directory: Path | None = None,
        durability: str = "fsync",
        request_timeout: Seconds | None = None,
        config: StreamingConfig | None = None,
        keys: ClientKeys | None = None,
        cluster_id: str | None = None,
        kafka: HostPort | None = None,
        shared: bool = False,
    ) -> None:
        from aegis_cluster.client.connection.keys import link_keys
        from aegis_cluster.config import StreamingConfig, load_streaming_config

        if config is not None:
            hint = "give what load_streaming_config() returns"
            arguments.instance(config, StreamingConfig, "config", hint)
        self.settings = load_streaming_config() if config is None else config
        """The configured defaults."""
        timeout_s = self.settings.request_timeout_ms / 1000
        if request_timeout is not None:
            timeout_s = arguments.seconds(request_timeout, "request_timeout")
            if timeout_s <= 0:
                raise Misuse(f"request_timeout is {request_timeout}; give more than 0 seconds.")
        self._bootstrap = bootstrap
        self._cluster_id = cluster_id
        self._directory = directory
        self._durability = durability
        self._kafka = kafka
        self._is_shared = shared
        self._keys: LinkKeys | None = None
        if directory is None:
            self._keys = link_keys(keys, self.settings)
        self.session = Session(self.settings, timeout_s)
        """The connections and defaults. It is for this package."""
        self.session.open_on_use = self._open_on_use
        self._opening = asyncio.Lock()
        self._was_entered = False
        self._node: EmbeddedNode | SharedDirectory | None = None
        self._is_dropped: Callable[[], bool] | None = None
        """A function that returns whether the program has dropped the blocking form of this
        engine."""

    def _unopened(self) -> Self:
        """A new engine with the same arguments, for a forked process."""
        fresh: Self = copy.copy(self)
        fresh.session = Session(self.settings, self.request_timeout)
        fresh._node = fresh._publisher = fresh._delayed_publisher = fresh._task_publisher = None
        return fresh

    def __repr__(self) -> str:
        where = (
            f"at {','.join(self._bootstrap)}"
            if self._directory is None
            else f"in {self._directory}"
        )
        return f"<StreamingEngine {where}, {'open' if self.session.is_open else 'not open'}>"

    @classmethod
    def open(
        cls,
        path: str | Path,
        *,
        durability: Literal["fsync", "memory"] = "fsync",
        request_timeout: Seconds | None = None,
        config: StreamingConfig | None = None,
        kafka: str | None = None,
        shared: bool = False,
    ) -> StreamingEngine:
        """An engine with a node in this process, which stores its files in the directory `path`.
        The directory is created if necessary.

        It is locked while the engine is open: entering raises `NotReady` if another engine or node
        uses it. `aegis cluster up --from PATH` makes a cluster of it, with all its data.

        durability: with `"fsync"` an acknowledged message is on disk. With `"memory"` the operating
            system has it, and writes it later: a crash of the process loses nothing, a power cut
            loses the last moments.
        request_timeout: the default of every call's `timeout`.
        config: defaults of topics and clients; None: from `aegis.toml` and the environment.
        kafka: an address such as `"127.0.0.1:9092"`, at which Kafka clients on this machine use the
            same topics while the engine is open. With port 0 it is any free one; see
            `kafka_address`. `config.kafka` says which topics these clients create.
        shared: let other processes of this user and machine open it in the same way. One of them
            serves the others, and another takes over when it ends.
        """
        from aegis_cluster.client.location import check_is_directory
        from aegis_cluster.node_options import SERVED_HERE

        if shared and (kafka is not None or durability == "memory"):
            raise ConfigError(
                "A shared directory takes neither kafka= nor durability='memory', since any of its"
                " processes may serve it. Open it without shared=True, or make a cluster of it with"
                f" `aegis kafka up --from {path}`.",
                key="shared",
            )
        if durability not in ("fsync", "memory"):
            raise ConfigError(
                f"durability = {durability!r}; allowed: 'fsync', 'memory'.", key="durability"
            )
        if not isinstance(path, str | os.PathLike) or not str(path):
            raise Misuse(f"path is {path!r}; give the directory for the files of the engine.")
        check_is_directory(path)
        try:
            served_at = None if kafka is None else SERVED_HERE.parse(kafka)
        except (TypeError, ValueError) as error:
            raise invalid_option("kafka", kafka, SERVED_HERE.allowed) from error
        return cls(
            directory=Path(path),
            durability=durability,
            request_timeout=request_timeout,
            config=config,
            kafka=served_at,
            shared=shared,
        )

    @classmethod
    def connect(
        cls,
        bootstrap: Location | None = None,
        *,
        default: Location | None = None,
        request_timeout: Seconds | None = None,
        config: StreamingConfig | None = None,
        keys: ClientKeys | None = None,
        cluster_id: str | None = None,
    ) -> StreamingEngine:
        """An engine for the cluster at these addresses (`"tcp://host:port,tcp://…"`, or a list),
        or for a shared directory (see `open`): a `Path`, or text that begins with `./`, `../`, `~/`
        or `/`.

        bootstrap: None: the value of `AEGIS_BOOTSTRAP`, else what the project's `aegis.toml` says
            (see `aegis init`), else `default`, else the project's nodes.
        request_timeout: the default of every call's `timeout`.
        config: defaults of topics and clients; None: from `aegis.toml` and the environment.
        keys: this client's key pair and the nodes' public keys, which encrypt every connection.
            None: those of `[streaming.security]`. Without any keys, it only connects to this
            machine. A directory needs none, and ignores them.
        cluster_id: connect only to the cluster with this id, which `aegis cluster status --json`
            shows.

        Raises `ConfigError`; entering raises `Unavailable` if no node answers in time,
        `WrongCluster`, and `Unauthorized` if the nodes do not accept the key.
        """
        from aegis_cluster.basics.project import is_nodes_directory
        from aegis_cluster.client.location import locate

        if cluster_id is not None:
            arguments.name(cluster_id, "cluster_id")
        location = locate(bootstrap, default, config)
        if isinstance(location, Path) and is_nodes_directory(location):
            from aegis_cluster.engine.project_nodes import project_nodes

            location, found_id = project_nodes(location)
            cluster_id = cluster_id or found_id
        if isinstance(location, Path):
            if cluster_id is not None:
                raise ConfigError(
                    f"{location} is a directory, and cluster_id asks for a cluster; give the"
                    " addresses of its nodes.",
                    key="cluster_id",
                )
            engine = cls.open(location, request_timeout=request_timeout, config=config, shared=True)
        else:
            engine = cls(
                bootstrap=location,
                request_timeout=request_timeout,
                config=config,
                keys=keys,
                cluster_id=cluster_id,
            )
        if bootstrap is None:
            DEFAULT_ADDRESS_SESSIONS.add(engine.session)
        return engine

    async def start(self) -> Self:
        """Open the engine without an `async with` block: `engine = await
        StreamingEngine.connect("tcp://…").start()`. For notebooks, and for frameworks that call one
        function at the start of an application and another one at its end; `close()` ends it.
        Raises `NotReady` if the directory is in use, and the errors that `connect` names."""
        return await self.__aenter__()

    if not TYPE_CHECKING:  # type checkers report these mistakes by themselves

        def __enter__(self) -> NoReturn:
            raise Misuse(
                "This engine is for asyncio, so write `async with`. For code that blocks, import"
                " StreamingEngine from aegis_cluster.sync."
            )

        def __exit__(self, *raised: object) -> None:
            """Python looks for this before it calls `__enter__`."""

    async def __aenter__(self) -> Self:
        if self._was_entered and self.session.is_open:
            raise Misuse("The engine is open already.")
        await self.session.ready()
        if not self.session.is_open:  # it was closed
            await self._open()
        self._was_entered = True
        return self

    async def _open_on_use(self) -> None:
        from aegis_cluster.host.sealed_loop import refuse_in_workflow

        refuse_in_workflow("calls the cluster")
        async with self._opening:  # several tasks may make their first call at once
            if self.session.open_on_use is not None and not self.session.is_open:
                await self._open()
            self.session.open_on_use = None

    async def _open(self) -> None:
        self.session.home = OwningLoop(self.close, self.session.is_sending)
        try:
            self.session.home.enter()
            if self._directory is None:
                await self._connect()
            else:
                await self.session.open(*await self._open_directory(self._directory))
        except BaseException:
            await self._close(None)
            raise

    async def _open_directory(
        self, directory: Path
    ) -> tuple[ClusterClient, Callable[[], ClusterClient]]:
        from aegis_cluster.engine.embedded import EmbeddedNode  # a client never loads a broker
        from aegis_cluster.engine.shared_directory import SharedDirectory

        sharing_error = None
        if self._is_shared:
            shared = SharedDirectory(directory)
            try:
                cluster = await shared.start()
            except OSError as error:  # some file systems have no sockets
                sharing_error = error
            else:
                self._directory = Path(shared.path)
                self._node = shared
                return cluster, shared.another_client
        itself = weakref.ref(self)
        is_dropped = self._is_dropped or (lambda: itself() is None)
        node = EmbeddedNode(
            directory, self._durability, self._kafka, self.settings.kafka, is_dropped
        )
        cluster = await node.start()
        self._node = node
        self._is_shared = False
        if sharing_error is not None:
            log.warning(
                "%s cannot be shared, so only this process uses it: %s", directory, sharing_error
            )
        return cluster, node.another_client

    async def _connect_again(self) -> None:
        """Open the engine of a forked process. If no node answers at once, the call that needs the
        engine tries on, within its own timeout."""
        self.session.open_on_use = None
        self._was_entered = True
        self.session.home = OwningLoop(self.close, self.session.is_sending)
        self.session.home.enter()
        if self._directory is None:
            self.session.use(self._client(), self._client)
        else:
            self.session.use(*await self._open_directory(self._directory))
        cluster = self.cluster
        with contextlib.suppress(AegisError):
            await cluster.connect(cluster.deadline(min(self.request_timeout, FORKED_CONNECT_S)))

    async def _rejoin(self) -> None:
        """Try to use a shared directory again after its failure."""
        if self._node is not None:
            await self._node.rejoin()

    def _needs_successor(self) -> bool:
        """Whether it has failed for good, while another engine would find data at its path."""
        return self.session.has_failed and self._node is not None and self._node.needs_successor()

    async def _connect(self) -> None:
        cluster = self._client()

        def log_notice() -> None:
            why = cluster.refusal or f"No node answers yet at {', '.join(self._bootstrap)}."
            log.warning("%s The engine retries for %g seconds.", why, self.request_timeout)

        notice = asyncio.get_running_loop().call_later(CONNECT_NOTICE_S, log_notice)
        try:
            await self.session.open(cluster, self._client)
        finally:
            notice.cancel()

    def _client(self) -> ClusterClient:
        """New connections to the cluster, for the event loop that calls this."""
        from aegis_cluster.client.connection.cluster import ClusterClient

        known = self.cluster.metadata.cluster_id if self.session.is_open else ""
        return ClusterClient(
            self._bootstrap,
            keys=self._keys,
            insecure=self.settings.security.insecure,
            cluster_id=self._cluster_id or known,
        )

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        unseen = list(self.session.failures)  # without those that closing causes
        with postponing_unsent(kind is not None):
            await self.close(timeout=close_timeout_s(kind))
        raise_unreported(kind, *unseen)

    async def close(self, *, timeout: Timeout = None) -> None:
        """Wait until every sent message is stored or has failed, then close all connections.
        Subscriptions are closed, too.

        timeout: seconds after which producers fail messages that are still in flight; default:
            the engine's `request_timeout`.

        Raises the first failure of a producer's messages that no other call has raised.

        After the end of its event loop, the call still releases the directory and the connections.
        Raises `Misuse` on another event loop while the engine's own is open. In a forked process it
        does nothing.
        """
        self.session.open_on_use = None
        await self._close(timeout)

    async def _close(self, timeout: Timeout) -> None:
        home = self.session.home
        if home is None or home.is_inherited:
            return
        if home.is_closed:
            for producer in tuple(self.session.producers):
                producer._abandon()  # noqa: SLF001
            await self.session.close()
            await self._close_node()
            self.session.raise_unsent(list(self.session.unsent))
            return
        await home.leave()
        timeout_s = self.request_timeout if timeout is None else arguments.seconds(timeout)
        until = asyncio.get_running_loop().time() + timeout_s
        async with contextlib.AsyncExitStack() as ends:
            # These run from the last to the first, even if another one raises: a callback may
            # fail, and the caller may be cancelled.
            ends.push_async_callback(self._close_node)
            ends.push_async_callback(self.session.close)
            ends.push_async_exit(partial(self._close_producers, until, timeout is None))
            await _each(user.close() for user in self.session.users)
        self.session.raise_unsent(list(self.session.unsent))

    async def _close_producers(
        self, until: float, outwaits_quota: bool, kind: type[BaseException] | None, *_: object
    ) -> None:
        """Close all producers by the time `until`.

        kind: the exception of the step before; after a cancellation, do not wait.
        """
        left = until - asyncio.get_running_loop().time()
        if close_timeout_s(kind) is not None:
            left = 0.0
        publishers = (self._publisher, self._delayed_publisher, self._task_publisher)
        self._publisher = self._delayed_publisher = self._task_publisher = None
        await _each(
            # Callers of `publish` still wait for their receipts.
            producer.close(timeout=min(left, CLOSE_TIMEOUT_S))
            if producer in publishers
            else producer._close(left, outwaits_quota=outwaits_quota)  # noqa: SLF001
            for producer in self.session.producers
        )

    async def _close_node(self) -> None:
        node = self._node
        self._node = None
        if node is not None:
            await node.close()

    @property
    def is_embedded(self) -> bool:
        """Whether it uses a directory, and not a cluster."""
        return self._directory is not None

    @property
    def is_exclusive(self) -> bool:
        """Whether it uses a directory that no other process can open meanwhile."""
        return self.is_embedded and not self._is_shared

    @property
    def kafka_address(self) -> str:
        """The `bootstrap.servers` for Kafka clients. Raises `Misuse` unless the engine is open
        and was made by `open(…, kafka=…)`."""
        address = getattr(self._node, "kafka", self._kafka)
        if address is None or not self.session.is_open:
            raise Misuse("This engine serves no Kafka clients; open it with `kafka=`.")
        return str(address)

    @copies_args(topics=shallow_copy)
    async def healthy(self, topics: str | Sequence[str] = (), *, timeout: Timeout = None) -> Health:
        """Whether the engine can work now, for a probe: it is open, the cluster has a majority, and
        all partitions of these topics have a leader. Otherwise the result is false, and has the
        `reason`.

        timeout: 2 seconds by default.

        Raises only `Misuse`, for a wrong argument.
        """
        from aegis_cluster.client.cluster_health import check_cluster
        from aegis_cluster.client.health import health_of

        names = topic_names(topics) if topics else []
        return await health_of(lambda s: check_cluster(self.cluster, names, s), timeout)

    async def backup(
        self,
        location: str | os.PathLike[str],
        *,
        full: bool = False,
        on_progress: Callable[[int, int], object] | None = None,
        timeout: Timeout = None,
    ) -> BackupInfo:
        """Add a backup of everything to a directory, or to an object store such as
        "s3://bucket/path", while the engine serves. It has all that was acknowledged before.

        full: rely on no earlier backup there.
        on_progress: gets the bytes that were copied, and an estimate of all.
        timeout: the longest wait for a partition's leader, not for the whole backup.

        Raises `ConfigError`, `StorageFailed`, `RequestTimeout`.
        """
        from aegis_cluster.archives.location import open_archive
        from aegis_cluster.backup.create import create_backup
        from aegis_cluster.backup.notice import holding_backup_lease, note_failed, note_finished
        from aegis_cluster.backup.summary import summary_of

        await self.session.ready()
        on_progress = checked_progress(on_progress)
        timeout_s = self.request_timeout if timeout is None else arguments.seconds(timeout)
        try:
            archive = open_archive(location)
            async with (
                contextlib.nullcontext() if self.is_embedded else holding_backup_lease(self.cluster)
            ):
                manifest = await create_backup(
                    self.cluster, archive, timeout_s=timeout_s, full=full, on_progress=on_progress
                )
        except Exception:
            await note_failed(self.cluster, timeout_s)
            raise
        await note_finished(self.cluster, manifest, timeout_s)
        return await asyncio.to_thread(summary_of, manifest)

    def lease(
        self,
        name: str,
        *,
        ttl: Seconds = "10s",
        holder: str | None = None,
        wait: bool = False,
        timeout: Timeout = None,
    ) -> PendingLease:
        """A lock for work that only one process should do: `async with engine.lease("report") as
        lease:`. The block renews it, and its end releases it.

        ttl: the time after which it ends without a renewal, 5 s to 5 minutes.
        holder: a name for `aegis cluster status`.
        wait: wait for the end of another process's lease, as long as `timeout` allows.

        Acquiring it raises `LeaseHeld`, which names the holder, and `Unavailable` or
        `OutcomeUnknown` if no node can decide in time.
        """
        from aegis_cluster.client.leases import Leases, PendingLease

        timeout_s = self.request_timeout if timeout is None else timeout

        async def acquire() -> Lease:
            await self.session.ready()
            leases = Leases(self.cluster)
            return await leases.acquire(name, ttl=ttl, holder=holder, wait=wait, timeout=timeout_s)

        return PendingLease(acquire)

    def channel(self, topic: str, *, type: TypeOf[ModelT] = NO_TYPE) -> Channel[ModelT]:
        """The calls of this engine for one topic, without its name as the first argument.

        type: the `type` of all its readers, as in `subscribe`. Publishing a payload that does not
            fit it raises `UnsupportedPayload`.
        """

        return Channel(self, arguments.name(topic), typed_reader(self.session, type))

    def _go_back(self, owner: Any) -> None:
        """Continue at the committed positions of this transactional producer."""
        from aegis_cluster.client.read.consumer import go_back_for

        go_back_for(self.session, owner)


async def _each(ends: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run all coroutines to their end. Raises the first failure."""
    # They run in separate tasks, but need to know which task closes them, and whether it handles
    # an exception.
    context = copy_context()
    context.run(CALLING_THREAD.set, CALLING_THREAD.get(None) or asyncio.current_task())
    context.run(
        IS_HANDLING_EXCEPTION.set, IS_HANDLING_EXCEPTION.get() or sys.exception() is not None
    )
    owner = Tasks()
    tasks = [owner.start_awaited(end, context=context) for end in ends]
    for failure in await asyncio.gather(*tasks, return_exceptions=True):
        if failure is not None:
            raise failure
