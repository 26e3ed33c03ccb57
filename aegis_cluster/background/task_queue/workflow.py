"""Makes the durable calls of a workflow's code, with the types that it declares."""

from __future__ import annotations

from datetime import datetime
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import msgspec

from aegis_cluster.background.task_queue.connection import TaskConnection
from aegis_cluster.background.task_queue.function import TaskFunction
from aegis_cluster.background.task_queue.handle import BlockingTaskHandle, TaskHandle
from aegis_cluster.background.task_queue.signature import decode_as
from aegis_cluster.background.task_queue.step_calls import (
    Arguments,
    former_names,
    plain,
    signature_of,
)
from aegis_cluster.background.task_queue.steps import SpawnWork, StepWork, decode_result
from aegis_cluster.basics import arguments
from aegis_cluster.client.publish.delayed import DeliveryTime
from aegis_cluster.client.tasks.planned import ExpectedTask
from aegis_cluster.client.tasks.results import decode_value
from aegis_cluster.client.tasks.signals import checked_name
from aegis_cluster.client.workflows.ancestors import ANCESTORS_HEADER, blockers_of, lineage_of
from aegis_cluster.client.workflows.bodies import BlockingBody
from aegis_cluster.client.workflows.calls import Call, Decoded
from aegis_cluster.client.workflows.endings import Continued
from aegis_cluster.client.workflows.failures import id_of
from aegis_cluster.client.workflows.keys import stable_key
from aegis_cluster.errors import Misuse
from aegis_cluster.limits import WORKFLOW_WAIT_MS_MAX
from aegis_cluster.wire.messages.workflows import EntryKind

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from aegis_cluster.background.task_queue.steps import Retries
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage
    from aegis_cluster.client.workflows.ancestors import Ancestor
    from aegis_cluster.client.workflows.bodies import Body
    from aegis_cluster.client.workflows.replay import Replay
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.messages.workflows import Address

    Renamed = str | Sequence[str] | None


class Child(NamedTuple):
    address: Address
    function: TaskFunction[..., Any, Any]


class Setting(NamedTuple):
    """What a run takes from its worker.

    is_ordered: its queue is.
    request: has a call of its message made, such as `progress`.
    """

    engine: StreamingEngine
    function: TaskFunction[..., Any, Any]
    message: LeasedMessage[Any]
    retries: Retries
    is_ordered: bool
    request: Callable[[Callable[[], Awaitable[object]]], object]


class Workflow:
    """Each method returns a `Call` for the body to wait for. It raises `Misuse` and the errors of
    encoding."""

    def __init__(self, setting: Setting, replay: Replay, body: Body) -> None:
        self.setting = setting
        self.replay = replay
        self.body = body
        self._session = setting.engine.session
        self.blocks = isinstance(body, BlockingBody)
        self._children: dict[str, Child] = {}

    def step(
        self,
        name: str,
        function: Callable[..., Any],
        given: tuple[tuple[Any, ...], dict[str, Any]],
        renamed_from: Renamed,
        retries: Retries | None,
    ) -> Call:
        args, kwargs = given
        passed = Arguments(EntryKind.STEP, name, function, args, kwargs)
        signature = signature_of(function)
        bound = partial(plain(function), *args, **kwargs)
        retries = retries or self.setting.retries
        work = StepWork(
            self._session, name, bound, signature, passed.have_changed, retries, self.blocks
        )
        decode = partial(decode_result, signature)
        former = former_names(renamed_from)
        return Call(EntryKind.STEP, name, former, *passed.digests, work=work, decode=decode)

    def sleep(self, name: str, duration: Seconds | datetime, renamed_from: Renamed) -> Call:
        call = Call(EntryKind.SLEEP, checked_name(name), former_names(renamed_from))
        return self._timed(call, duration, "duration")

    def wait_for(self, name: str, timeout: Seconds | datetime | None, kind: Any) -> Call:
        def decode(data: bytes) -> Decoded:
            value = decode_value(data)
            return Decoded(value) if kind is Any else Decoded(*decode_as(kind, value))

        call = Call(EntryKind.WAIT, checked_name(name), decode=decode)
        return call if timeout is None else self._timed(call, timeout, "timeout")

    def _timed(self, call: Call, duration: Seconds | datetime, what: str) -> Call:
        if isinstance(duration, datetime):
            call.until_ms = DeliveryTime.of(None, duration).at_ms or 0
            for_ms = call.until_ms - self.replay.now_ms
        else:
            arguments.seconds(duration, what)
            for_ms = call.for_ms = DeliveryTime.of(duration, None).delay_ms
        if for_ms > WORKFLOW_WAIT_MS_MAX:
            raise Misuse(f"{what} is {duration}; a workflow waits for five years at most.")
        return call

    def spawn(
        self,
        name: str,
        function: object,
        given: tuple[tuple[Any, ...], dict[str, Any]],
        renamed_from: Renamed,
    ) -> Call:
        if not isinstance(function, TaskFunction):
            raise Misuse(
                f"The child {name!r} is {function!r:.60}; give a function with @tasks.task or"
                " @tasks.workflow."
            )

        def decode(address: Address) -> Decoded:
            self._children[id_of(address)] = Child(address, function)
            handle = BlockingTaskHandle if self.blocks else TaskHandle
            task = ExpectedTask(self._session, id_of(address))
            return Decoded(handle(TaskConnection(self.setting.engine), task, function.signature))

        digests = Arguments(EntryKind.SPAWN, name, function, *given).digests
        encoded = function.signature.encode_arguments(*given)
        encoded.headers[ANCESTORS_HEADER] = msgspec.json.encode(self._lineage).decode()
        work = SpawnWork(self._session, partial(function._plan_child, self._session, encoded))  # noqa: SLF001
        former = former_names(renamed_from)
        return Call(EntryKind.SPAWN, name, former, *digests, work=work, decode=decode)

    def join(self, handles: Iterable[Any]) -> Call:
        listed = arguments.iterable(handles, "children", "give a list, such as [child]")
        try:
            children = [self._children[handle.id] for handle in listed]
        except AttributeError, KeyError:
            raise Misuse("join() takes a list of what spawn() has returned in this task.") from None
        blockers = {
            address: ids
            for address, function in children
            if (ids := blockers_of(self._lineage, id_of(address), function.key))
        }

        def decode(results: list[bytes]) -> Decoded:
            signatures = (child.function.signature for child in children)
            decoded = list(map(decode_result, signatures, results, strict=False))
            return Decoded([each.value for each in decoded], sum(each.ignored for each in decoded))

        addresses = tuple([child.address for child in children])
        name = stable_key(*sorted(address.key for address in addresses))
        return Call(EntryKind.JOIN, name, children=addresses, blockers=blockers, decode=decode)

    @cached_property
    def _lineage(self) -> list[Ancestor]:
        return lineage_of(self.setting.message, is_ordered=self.setting.is_ordered)

    def continue_with(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> NoReturn:
        call = self.setting.function.signature.encode_arguments(args, kwargs)
        self.body.stop(Continued(msgspec.json.encode(call)))
