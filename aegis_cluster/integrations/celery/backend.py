"""Celery's result backend."""

from __future__ import annotations

import logging
import math
import queue
import time
from collections.abc import Callable, Collection, Coroutine, Generator, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from typing import Any, Final, TypeVar

from celery import exceptions, maybe_signature, states
from celery.backends.base import KeyValueStoreBackend
from celery.result import ResultSet, allow_join_result, result_from_tuple
from kombu.exceptions import EncodeError

from aegis_cluster.client.connection.failures import is_passing
from aegis_cluster.errors import MessageTooLarge
from aegis_cluster.integrations.celery.address import SCHEME, Address
from aegis_cluster.integrations.celery.chords import Chords, Member, Outcome
from aegis_cluster.integrations.celery.records import Place
from aegis_cluster.integrations.celery.results import Results

T = TypeVar("T")
Meta = dict[str, Any]

WORKER_PATIENCE_S: Final = 600.0
"""How long a worker tries to store an outcome. Celery would acknowledge the task without it."""
CHORDS_KEPT_S: Final = 7 * 86_400
FIRST_LOOK_S: Final = 2.0
"""A result that is there is found, however short the timeout of `get` is."""
INTERVAL_S: Final = 1.0
"""Between the calls of `on_interval`, by which Celery notices a failed parent."""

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
        return is_passing(exc)

    @cached_property
    def _address(self) -> Address:
        options = self.app.conf.get("result_backend_transport_options") or {}
        return Address.of(self.url.split(";"), options)

    @cached_property
    def _results_place(self) -> Place:
        kept_s = _longest(self._ttl_s, self._failure_ttl_s, self._chord_ttl_s)
        return Place(f"{self._address.prefix}._results", kept_s)

    def _with_results(self, call: Callable[[Results], Coroutine[Any, Any, T]]) -> T:
        portal, results = self._address.open(Results, self._results_place)
        return portal.run(call(results))

    def _with_chords(self, call: Callable[[Chords], Coroutine[Any, Any, T]]) -> T:
        place = Place(f"{self._address.prefix}._chords", _longest(self._chord_ttl_s, CHORDS_KEPT_S))
        portal, chords = self._address.open(Chords, place)
        return portal.run(call(chords))

    # ---- values

    def get(self, key: str | bytes) -> bytes | None:
        return self._with_results(lambda results: results.get(_text(key)))

    def mget(self, keys: Sequence[str | bytes]) -> list[bytes | None]:
        return self._with_results(lambda results: results.get_many(list(map(_text, keys))))

    def set(self, key: str | bytes, value: str | bytes) -> None:
        self._with_results(lambda results: results.set(_text(key), _bytes(value), self._ttl_s))

    def delete(self, key: str | bytes) -> None:
        self._with_results(lambda results: results.forget(_text(key)))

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
        key, value = self._key(task_id), _bytes(self.encode(meta | {"task_id": _text(task_id)}))
        ttl_s = self._failure_ttl_s if state == states.FAILURE else self._ttl_s
        if getattr(request, "chord", None):
            ttl_s = _longest(ttl_s, self._chord_ttl_s)
        timeout = None if request is None else WORKER_PATIENCE_S
        is_success = state == states.SUCCESS
        try:
            self._with_results(
                lambda results: results.set_state(key, value, ttl_s, timeout, is_success=is_success)
            )
        except MessageTooLarge as error:  # after any other error, the task would stay PENDING
            raise EncodeError(f"The result cannot be stored: {error}") from error
        return result

    def _key(self, task_id: str) -> str:
        return _text(self.get_key_for_task(task_id))

    # ---- waiting

    def wait_for_pending(
        self, result: Any, *, callback: Any = None, propagate: bool = True, **how: Any
    ) -> Any:
        for _, meta in self._ready([result.id], **how):
            result._maybe_set_cache(meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def iter_native(self, result: Any, **how: Any) -> Iterator[tuple[str, Any]]:
        waiting: dict[str, list[Any]] = {}
        for member in result.results:
            if isinstance(member, ResultSet):
                yield member.id, member.results
            elif member._cache:
                yield member.id, member._cache
            else:
                waiting.setdefault(member.id, []).append(member)
        for task_id, meta in self._ready(waiting, **how):
            self._cache[task_id] = meta
            for member in waiting[task_id]:
                member._maybe_set_cache(dict(meta))
                yield task_id, member._cache

    def _ready(
        self,
        task_ids: Collection[str],
        timeout: float | None = None,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        **_: object,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield each task when it has finished. on_message: gets all its states."""
        self._ensure_not_eager()
        left = {self._key(task_id): task_id for task_id in task_ids}
        if not left:
            return
        news = self._news(list(left), timeout, on_interval)
        try:
            for key, values in news:
                if key not in left:
                    continue
                for value in values if on_message else values[-1:]:
                    meta = self.decode_result(value)
                    if on_message:
                        on_message(meta)
                if meta["status"] in states.READY_STATES:
                    yield left.pop(key), meta
                    if not left:
                        return
        finally:
            news.close()

    def _news(
        self, keys: list[str], timeout: float | None, on_interval: Callable[[], object] | None
    ) -> Generator[tuple[str, list[bytes]]]:
        inbox: queue.Queue[tuple[str, list[bytes]] | None] = queue.Queue()
        portal, results = self._address.open(Results, self._results_place)
        began, timeout_s = time.monotonic(), math.inf if timeout is None else timeout
        until, interval_at = began + max(timeout_s, FIRST_LOOK_S), began + INTERVAL_S
        watch = results.watch(keys, lambda *told: inbox.put(told), lambda: inbox.put(None))
        watching = portal.submit(watch)
        watching.add_done_callback(lambda _: inbox.put(None))
        try:
            while (now := time.monotonic()) < until or not inbox.empty():
                if now >= interval_at:
                    interval_at = now + INTERVAL_S
                    if on_interval:
                        on_interval()
                with suppress(queue.Empty):
                    told = inbox.get(timeout=max(0, min(until, interval_at) - now))
                    if told is not None:
                        yield told
                    elif watching.done():
                        watching.result()
                    else:
                        until = began + timeout_s
        finally:
            watching.cancel()
        raise exceptions.TimeoutError("The operation timed out.")

    # ---- chords

    def apply_chord(self, header_result_args: Any, body: Any, **_: object) -> None:
        """Groups within the header give lists within the callback's argument, so such a header is
        kept. One that comes from a generator is not looked at, which would run it to its end."""
        chord, members = header_result_args[:2]
        if type(members) in (list, tuple) and any(isinstance(m, ResultSet) for m in members):
            header = _bytes(self.encode(self.app.GroupResult(*header_result_args).as_tuple()))
            self._with_chords(lambda chords: chords.keep_header(chord, header))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._with_chords(lambda chords: chords.set_size(group_id, chord_size))

    def add_to_chord(self, chord_id: str, result: object) -> None:
        self._with_chords(lambda chords: chords.grow(chord_id))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: object) -> None:
        if not (request.group and request.id):
            return
        chord, member = request.group, Member(request.id, request.group_index)
        value = _bytes(self.encode([request.id, state, self.encode_result(result, state)]))
        try:
            outcome = self._with_chords(lambda c: c.count(chord, member, value, WORKER_PATIENCE_S))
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
        self._with_chords(lambda chords: chords.finish(chord, WORKER_PATIENCE_S))

    def _call_back(self, callback: Any, outcome: Outcome) -> None:
        """Raises `ChordError`, with the texts that applications know from Celery's own backends."""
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
        values = []
        for task_id, state, value in map(self.decode, outcome.values):
            if state in states.EXCEPTION_STATES:
                value = self.exception_to_python(value)
            if state in states.PROPAGATE_STATES:
                cause = value if isinstance(value, Exception) else None
                raise exceptions.ChordError(f"Dependency {task_id} raised {value!r}") from cause
            values.append(value)
        return values


def _seconds(given: float | timedelta | None, otherwise: int = 0) -> int:
    if isinstance(given, timedelta):
        given = given.total_seconds()
    return otherwise if given is None else max(0, math.ceil(float(given)))


def _longest(*seconds: int) -> int:
    """0 stands for ever."""
    return max(seconds) if all(seconds) else 0


def _text(key: object) -> str:
    return key.decode() if isinstance(key, bytes) else str(key)


def _bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value
