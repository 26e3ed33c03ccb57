"""Celery's result backend."""

from __future__ import annotations

import asyncio
import logging
import math
import queue
import time
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Iterator,
    Sequence,
)
from contextlib import suppress
from datetime import timedelta
from functools import cached_property, partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, TypeVar

from celery import exceptions, maybe_signature, states
from celery.backends.base import KeyValueStoreBackend
from celery.result import ResultSet, allow_join_result, result_from_tuple
from kombu.exceptions import EncodeError

from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.errors import MessageTooLarge
from aegis_cluster.integrations.celery import retries
from aegis_cluster.integrations.celery.address import SCHEME, Address
from aegis_cluster.limits import TASK_VALUE_BYTES_MAX

if TYPE_CHECKING:
    from concurrent.futures import Future

    from aegis_cluster.client.portal import Portal
    from aegis_cluster.integrations.celery.chords import Chord, Outcome
    from aegis_cluster.integrations.celery.results import Results

T = TypeVar("T")
Meta = dict[str, Any]

CHORDS_KEPT_S: Final = 30 * 86_400
"""The least time for which an unfinished chord is kept."""
LAST_LOOK_S: Final = 2.0
"""A result that is there is found, however short the timeout of `get` is."""
INTERVAL_S: Final = 1.0
"""Between the calls of `on_interval`, by which Celery notices a failed parent."""
INTERVAL_SHARE: Final = 0.1
"""The calls of `on_interval` get at most this share of the time, since each reads all members of a
chord."""

log = logging.getLogger(__name__)


class Backend(KeyValueStoreBackend):
    """Celery finds it by the scheme of `result_backend`."""

    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True
    supports_failure_expires = True
    is_async = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app=app, url=url or SCHEME, **options)
        conf = app.conf
        self._ttl_s = _seconds(self.expires)
        self._failure_ttl_s = _seconds(conf.get("result_failure_expires"), self._ttl_s)
        self._chord_ttl_s = _seconds(conf.get("result_chord_expires"), self._ttl_s)

    def __reduce__(self, args: Any = (), kwargs: Any = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url})

    def as_uri(self, include_password: bool = False) -> str:
        return str(super().as_uri(include_password) if "@" in self.url else self.url)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return is_transient(exc)

    @cached_property
    def _address(self) -> Address:
        options = self.app.conf.get("result_backend_transport_options") or {}
        return Address.of(self.url.split(";"), options)

    def _open(self) -> tuple[Portal, Results]:
        from aegis_cluster.integrations.celery.engines import open_engine
        from aegis_cluster.integrations.celery.results import Results

        return open_engine(self._address, Results)

    def _run(self, call: Callable[[Results], Awaitable[T]], *, retry: bool = False) -> T:
        portal, results = self._open()
        return retries.run(portal, partial(call, results), retry=retry)

    def _with_chord(
        self, id: str, call: Callable[[Chord], Awaitable[T]], *, retry: bool = False
    ) -> T:
        from aegis_cluster.integrations.celery.chords import Chord

        async def attempt(results: Results) -> T:
            ttl_s = _longest(self._chord_ttl_s, CHORDS_KEPT_S)
            return await call(Chord(await results.values(), id, ttl_s))

        return self._run(attempt, retry=retry)

    # ---- values

    def get(self, key: str | bytes) -> bytes | None:
        return self.mget([key])[0]

    def mget(self, keys: Sequence[str | bytes]) -> list[bytes | None]:
        return self._run(lambda results: results.get_many(list(map(_text, keys))))

    def set(self, key: str | bytes, value: str | bytes) -> None:
        self._run(lambda results: results.set(_text(key), _bytes(value), self._ttl_s))

    def delete(self, key: str | bytes) -> None:
        self._run(lambda results: results.forget(_text(key)))

    def _store_result(
        self,
        task_id: str,
        result: object,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **_: object,
    ) -> object:
        meta = self._get_result_meta(result, state, traceback, request)
        key = self._key(task_id)
        value = self._fitted(meta | {"task_id": _text(task_id)})
        ttl_s = self._failure_ttl_s if state == states.FAILURE else self._ttl_s
        if getattr(request, "chord", None):
            ttl_s = _longest(ttl_s, self._chord_ttl_s)
        how = {
            "is_final": state in states.READY_STATES,
            # As in Celery's own backends, nothing replaces a success.
            "is_sealed": state == states.SUCCESS,
            # Celery stores RETRY after it has sent the next attempt, which may have failed by then.
            "keeps_final": state == states.RETRY,
        }
        try:
            self._run(
                lambda results: results.set(key, value, ttl_s, **how),
                retry=request is not None,
            )
        except MessageTooLarge as error:  # after any other error, the task would stay PENDING
            raise EncodeError(f"The result cannot be stored: {error}") from error
        return result

    def _fitted(self, meta: Meta) -> bytes:
        """Encode a state, without what is too large and can be spared. A start that is not stored
        keeps its task from running, and a failure that is not stored leaves it PENDING."""
        value = _bytes(self.encode(meta))
        spare = ["args", "kwargs"]
        if meta["status"] in states.EXCEPTION_STATES:
            spare += ["result", "traceback", "children"]
        spare = [name for name in spare if meta.get(name)]
        while spare and len(value) > TASK_VALUE_BYTES_MAX:
            spare.remove(name := max(spare, key=lambda name: len(self.encode(meta[name]))))
            log.warning("The state of the task %s has no room for its %s.", meta["task_id"], name)
            meta[name] = self._short_error(meta[name]) if name == "result" else None
            value = _bytes(self.encode(meta))
        return value

    def _short_error(self, encoded: object) -> Any:
        error = self.exception_to_python(encoded)
        return self.prepare_exception(EncodeError(f"The error cannot be stored: {error!r:.1000}"))

    def _key(self, task_id: str) -> str:
        return _text(self.get_key_for_task(task_id))

    # ---- waiting

    def wait_for_pending(
        self, result: Any, *, callback: Any = None, propagate: bool = True, **how: Any
    ) -> Any:
        for _, meta in self._ready([result.id], **how):
            result._maybe_set_cache(meta)  # noqa: SLF001
            if meta["status"] in states.PROPAGATE_STATES and how.get("on_interval"):
                how["on_interval"]()  # it raises the error of a parent, which comes first
        return result.maybe_throw(propagate=propagate, callback=callback)

    def iter_native(self, result: Any, **how: Any) -> Iterator[tuple[str, Any]]:
        waiting: dict[str, list[Any]] = {}
        for member in result.results:
            if isinstance(member, ResultSet):
                yield member.id, member.results
            elif member._cache:  # noqa: SLF001
                yield member.id, member._cache  # noqa: SLF001
            else:
                waiting.setdefault(member.id, []).append(member)
        for task_id, meta in self._ready(waiting, **how):
            self._cache[task_id] = meta
            for member in waiting[task_id]:
                member._maybe_set_cache(dict(meta))  # noqa: SLF001
                yield task_id, member._cache  # noqa: SLF001

    def _ready(
        self,
        task_ids: Collection[str],
        timeout: float | None = None,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        **_: object,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield each task when it has finished.

        on_message: gets all its states.
        """
        self._ensure_not_eager()
        left = {self._key(task_id): task_id for task_id in task_ids}
        if not left:
            return
        inbox: queue.Queue[tuple[str, bytes] | None] = queue.Queue()
        portal, results = self._open()
        watching = portal.submit(
            results.watch(
                list(left), lambda *update: inbox.put(update), each_change=bool(on_message)
            )
        )
        watching.add_done_callback(lambda _: inbox.put(None))
        try:
            for key, value in chain(
                _arrivals(inbox, watching, timeout, on_interval), self._last_look(left)
            ):
                meta = self.decode_result(value)
                if on_message and key in left:
                    on_message(meta)
                if meta["status"] in states.READY_STATES and key in left:
                    yield left.pop(key), meta
                if not left:
                    return
        finally:
            watching.cancel()
        raise exceptions.TimeoutError("The operation timed out.")

    def _last_look(self, left: Collection[str]) -> Iterator[tuple[str, bytes]]:
        keys = list(left)
        with suppress(TimeoutError):
            values = self._run(
                lambda results: asyncio.wait_for(results.get_many(keys), LAST_LOOK_S)
            )
            yield from ((key, value) for key, value in zip(keys, values, strict=True) if value)

    # ---- chords

    def apply_chord(self, header_result_args: Any, body: Any, **_: object) -> None:
        """Groups within the header give lists within the callback's argument, so such a header is
        kept. One that comes from a generator is not looked at, which would run it to its end."""
        chord, members = header_result_args[:2]
        if type(members) in (list, tuple) and any(isinstance(m, ResultSet) for m in members):
            header = _bytes(self.encode(self.app.GroupResult(*header_result_args).as_tuple()))
            self._with_chord(chord, lambda stored: stored.keep_header(header))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._with_chord(group_id, lambda chord: chord.set_size(chord_size))

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._with_chord(chord_id, lambda chord: chord.grow(str(result.id)), retry=True)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: object) -> None:
        if not (request.group and request.id):
            return
        chord = request.group
        index = request.group_index
        member = f"{request.id} {index}"  # a frozen signature may be in a header twice
        returned = self.encode_result(result, state)
        value = _bytes(self.encode([index, request.id, state, returned]))
        if len(value) > TASK_VALUE_BYTES_MAX and state in states.EXCEPTION_STATES:
            value = _bytes(self.encode([index, request.id, state, self._short_error(returned)]))
        try:
            outcome = self._with_chord(
                chord, lambda stored: stored.count(member, value), retry=True
            )
        except MessageTooLarge as error:  # Celery then reports the member as failed
            raise EncodeError(f"The result cannot be stored: {error}") from error
        if outcome is None:
            return
        callback = maybe_signature(request.chord, app=self.app)
        try:
            self._call_back(callback, outcome)
        except exceptions.ChordError as error:
            log.exception("The chord %s has failed.", chord)
            self.chord_error_from_stack(callback, error)
        self._with_chord(chord, lambda stored: stored.finish(outcome), retry=True)

    def _call_back(self, callback: Any, outcome: Outcome) -> None:
        """Send the callback of a chord. Raises `ChordError`, with the texts that applications know
        from Celery's own backends."""
        try:
            values = self._values(outcome)
        except exceptions.ChordError:
            raise
        except Exception as error:  # noqa: BLE001 - the callback fails with it
            raise exceptions.ChordError(f"Join error: {error!r}") from None
        try:
            callback.delay(values)
        except Exception as error:  # noqa: BLE001 - the callback fails with it
            raise exceptions.ChordError(f"Callback error: {error!r}") from None

    def _values(self, outcome: Outcome) -> Any:
        if outcome.header is not None:
            header = result_from_tuple(self.decode(outcome.header), self.app)
            with allow_join_result():
                return header.join_native(timeout=self.app.conf.result_chord_join_timeout)
        if None in outcome.values:
            raise exceptions.ChordError("Results of members have expired; raise result_expires.")
        members = list(map(self.decode, outcome.values))
        members.sort(key=lambda member: math.inf if member[0] is None else member[0])
        values = []
        for _, task_id, state, value in members:
            if state in states.EXCEPTION_STATES:
                value = self.exception_to_python(value)
            if state in states.PROPAGATE_STATES:
                cause = value if isinstance(value, Exception) else None
                raise exceptions.ChordError(f"Dependency {task_id} raised {value!r}") from cause
            values.append(value)
        return values


def _arrivals[T](
    inbox: queue.Queue[T | None],
    watching: Future[None],
    timeout: float | None,
    on_interval: Callable[[], object] | None,
) -> Iterator[T]:
    """Yield the updates of a watch, until the timeout. Raises the error of the watch."""
    now = time.monotonic
    until = math.inf if timeout is None else now() + timeout
    interval_at = now() + INTERVAL_S
    while now() < until:
        if (began := now()) >= interval_at:
            if on_interval:
                on_interval()
            interval_at = now() + max(INTERVAL_S, (now() - began) / INTERVAL_SHARE)
        try:
            update = inbox.get(timeout=max(0, min(until, interval_at) - now()))
        except queue.Empty:
            continue
        if update is None:
            watching.result()
            return
        yield update


def _seconds(given: float | timedelta | None, otherwise: int | None = None) -> int | None:
    """None stands for ever, which Celery's settings also write as 0."""
    if isinstance(given, timedelta):
        given = given.total_seconds()
    return otherwise if given is None else math.ceil(float(given)) or None


def _longest(first: int | None, other: int | None) -> int | None:
    return max(first, other) if first and other else None


def _text(key: object) -> str:
    return key.decode() if isinstance(key, bytes) else str(key)


def _bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value
