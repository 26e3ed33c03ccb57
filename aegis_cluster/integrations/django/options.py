"""The options of a single task."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from aegis_cluster.basics import signatures
from aegis_cluster.basics.options import invalid_option
from aegis_cluster.client.tasks.options import TaskConfig

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds

T = TypeVar("T")

_ATTRIBUTE: Final = "aegis_options"
KEY_ALLOWED: Final = "the name of one of the task's parameters, or a function of its arguments"


class OwnOptions(NamedTuple):
    """The options of a task that Django's interface does not have.

    terms: keywords of the Aegis client's `enqueue`.
    """

    terms: dict[str, Any]
    give_up_on: tuple[type[BaseException], ...] = ()
    unique: bool = False
    key: str | Callable[..., object] | None = None

    def key_of(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str | None:
        """Return the key of a call. Raises `TypeError` for arguments that do not fit the task."""
        if self.key is None:
            return None
        if callable(self.key):
            key = self.key(*args, **kwargs)
        else:
            context = [None] if task.takes_context else []
            call = signatures.signature(task.func).bind(*context, *args, **kwargs)
            call.apply_defaults()
            key = call.arguments[self.key]
        return None if key is None else str(key)


def task_options(
    *,
    max_deliveries: int | None = None,
    time_limit: Seconds | None = None,
    retry_delay: Seconds | None = None,
    expires: Seconds | None = None,
    give_up_on: type[BaseException] | tuple[type[BaseException], ...] = (),
    unique: bool = False,
    key: str | Callable[..., object] | None = None,
) -> Callable[[T], T]:
    """Give a task options of its own, above or below `@task`. Other backends ignore them.

    max_deliveries, time_limit, retry_delay: replace those of the settings.
    expires: no attempt begins later than this after `enqueue`, or after `run_after`.
    give_up_on: these exceptions fail the task without a retry.
    unique: while a call with the same arguments, `run_after`, priority and key waits, `enqueue`
        returns that one.
    key: the name of the parameter whose value is the task's key, or a function of the arguments.

    Raises `ConfigError`.
    """
    given: dict[str, Any] = {
        "max_deliveries": max_deliveries,
        "time_limit": time_limit,
        "retry_delay": retry_delay,
        "expires": expires,
    }
    TaskConfig(**given)
    kinds = tuple(give_up_on) if isinstance(give_up_on, tuple | list) else (give_up_on,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
        raise invalid_option("give_up_on", give_up_on, "a class of exceptions, or a tuple of them")
    if not isinstance(unique, bool):
        raise invalid_option("unique", unique, "True or False")
    if not (key is None or isinstance(key, str) or callable(key)):
        raise invalid_option("key", key, KEY_ALLOWED)
    terms = {name: value for name, value in given.items() if value is not None}

    def decorate(task: T) -> T:
        function: Any = getattr(task, "func", task)
        if isinstance(key, str) and key not in signatures.signature(function).parameters:
            raise invalid_option("key", key, KEY_ALLOWED)
        setattr(function, _ATTRIBUTE, OwnOptions(terms, kinds, unique, key))
        return task

    return decorate


def options_of(task: Any) -> OwnOptions:
    """Return the options of one of Django's tasks, with its priority."""
    options: OwnOptions = getattr(task.func, _ATTRIBUTE, OwnOptions({}))
    if not task.priority:
        return options
    return options._replace(
        terms=options.terms | {"priority": "high" if task.priority > 0 else "low"}
    )
