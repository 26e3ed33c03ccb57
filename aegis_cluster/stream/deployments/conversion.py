"""Converts the stored state of a step: by the functions of `convert=`, and for added fields.

A task does this before its steps are made. The changes are committed together with the task's new
generation, so each value is converted once, whenever a worker dies.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.text.user_traceback import user_code_location
from aegis_cluster.client.user_functions import call_sync, copy_result
from aegis_cluster.errors import Misuse, ProcessingFailed, TopologyChanged
from aegis_cluster.stream import node_specs
from aegis_cluster.stream.aggregates import Aggregator, Together, exact_add, exact_sum
from aegis_cluster.stream.stores.state import entries, prefix_of
from aegis_cluster.wire.values import pack, pack_record, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.stores.state import TaskState
    from aegis_cluster.stream.topology import Node

VERSION_TAG: Final = b"V"
"""The key of the version to which a step's state was last converted."""
UNWRITTEN_TAG: Final = b"R"
"""Marks converted state whose results its table sinks have yet to get."""
_FORM: Final = re.compile(
    r"(.*?(?:RunningAggregate|grace \d+ ms) of )(.*?)((?:, kept \d+ ms)?)", re.DOTALL
)
_FIELD: Final = re.compile(r"(.+?): (.+?)(?:, |$)")


def form_in(shape: str) -> str:
    """Return the form of the aggregate in a shape or a label; "" if it has none."""
    found = _FORM.fullmatch(shape)
    return found[2] if found else ""


def with_form_of(node: Node, shape: str, *, is_converted: bool) -> str:
    """Return a stored shape or label with the node's aggregate, if the state can get that."""
    found = _FORM.fullmatch(shape)
    form = form_in(node.shape)
    if not (found and form):
        return shape
    if is_converted:
        # Tumbling and hopping windows store either values or states.
        is_possible = node.always_stores_values or (found[2] == "values") == (form == "values")
    else:
        is_possible = kept_fields(found[2], node.aggregator) is not None
    return found[1] + form + found[3] if is_possible else shape


def kept_fields(form: str, aggregator: Aggregator | None) -> list[Any] | None:
    """Return the fields of a stored form in its order; None unless the aggregator has them all."""
    if not isinstance(aggregator, Together):
        return None
    names = []
    rest = f"{form}, "
    while rest:
        for name, part in aggregator.parts.items():
            if rest.startswith(field := f"{name}: {part.form}, "):
                names.append(name)
                rest = rest.removeprefix(field)
                break
        else:
            return None
    return names


def unconverted(step: str, version: int) -> TopologyChanged:
    return TopologyChanged(
        f"A part of the state of {step!r} has not been converted to version {version} yet. Give the"
        " step that function in convert= again."
    )


def convert(state: TaskState, node: Node, number: int, label: str, versions: Sequence[int]) -> str:
    """Bring a step's state to the node's form and version. Returns its new label.

    number, label: those under which it is stored.
    versions: the ones that it has yet to get.

    Raises `ProcessingFailed`, `TopologyChanged`.
    """
    if missing := [version for version in versions if version not in node.converters]:
        raise unconverted(node.name, missing[0])
    new_label = with_form_of(node, label, is_converted=bool(versions))
    if not versions and (new_label == label or node.stores_values):
        return new_label

    def converted(value: Any, *more: str) -> Any:
        for version in versions:
            value = call_sync(copy_result, node.converters[version], value, *more)
        return value

    try:
        for tag, change in _changes(node, form_in(label), converted, is_shown=bool(versions)):
            prefix = prefix_of(number, tag)
            for name, data in entries(state, prefix):
                state.replace(prefix + name, change(unpack(data)))
    except Exception as error:
        raise ProcessingFailed(
            f"{node.name} cannot convert its state: {type(error).__name__}:"
            f" {str(error).rstrip('.')}{user_code_location(error)}. This part of the state is"
            " unchanged. Correct its convert=, and start again.",
            step=node.name,
        ) from error
    if versions:
        state.put(prefix_of(number, VERSION_TAG), pack(versions[-1]))
    if versions and isinstance(node.spec, node_specs.RunningAggregate | node_specs.TableOf):
        state.put(prefix_of(number, UNWRITTEN_TAG), b"1")
    return new_label


def _changes(
    node: Node, form: str, converted: Callable[..., Any], *, is_shown: bool
) -> Iterator[tuple[bytes, Callable[[Any], bytes | None]]]:
    """Yield each tag under which the step stores values, with a function that converts one."""

    def aggregated(old: Any) -> Any:
        assert node.aggregator is not None
        if is_shown:
            return _stored(converted(_shown(old, form, node.aggregator)), node.aggregator)
        assert isinstance(node.aggregator, Together)
        kept = dict(zip(kept_fields(form, node.aggregator) or (), old, strict=True))
        parts = node.aggregator.parts.items()
        return [kept[name] if name in kept else part.initial() for name, part in parts]

    def row(old: Any, *side: str) -> bytes:
        if (new := converted(old, *side)) is None:
            raise Misuse("The function has returned None, instead of the new row.")
        return pack_record(new)

    def keyed(old: Any) -> bytes | None:
        value, timers = old
        value = None if value is None else converted(value)
        return pack([value, timers]) if value is not None or timers else None

    def waiting(side: str, old: Any) -> bytes:
        value, has_met = old
        return pack_record([converted(value, side), has_met])

    match node.spec:
        case node_specs.WindowAggregate() if node.stores_values:
            yield b"v", lambda old: pack_record(converted(old))
        case node_specs.WindowAggregate():
            yield b"w", lambda old: pack(aggregated(old))
        case node_specs.RunningAggregate():
            yield b"a", lambda old: pack([aggregated(old[0])])
        case node_specs.Process():
            yield b"k", keyed
        case node_specs.TableOf():
            yield b"t", row
        case node_specs.TableLookup():
            yield b"t", lambda old: row(old, "right")
        case node_specs.StreamJoin():
            yield b"l", partial(waiting, "left")
            yield b"r", partial(waiting, "right")


def _shown(state: Any, form: str, aggregator: Aggregator) -> Any:
    """Return a stored state as a function of `convert=` gets it."""
    if form == "Sum":
        return exact_sum(state)
    if form == "Avg":
        return {"count": state[0], "sum": exact_sum(state[1])}
    if form == "Reduce":
        return state[0]
    if isinstance(aggregator, Together) and (names := kept_fields(form, aggregator)):
        parts = aggregator.parts
        pairs = zip(names, state, strict=True)
        return {name: _shown(old, parts[name].form, parts[name]) for name, old in pairs}
    if form != aggregator.form and (fields := _FIELD.findall(form)):
        states = zip(fields, state, strict=True)
        return {name: _shown(old, part, aggregator) for (name, part), old in states}
    return state


def _stored(shown: Any, aggregator: Aggregator) -> Any:
    """The inverse of `_shown`. Raises an error for what the aggregator could not go on with."""
    if isinstance(aggregator, Together):
        parts = aggregator.parts
        if not isinstance(shown, dict) or not shown.keys() <= parts.keys():
            raise Misuse(f"The function has returned {shown!r:.80}, not a dict of {[*parts]}.")
        return [
            _stored(shown[name], part) if name in shown else part.initial()
            for name, part in parts.items()
        ]
    match aggregator.form:
        case "Sum":
            return None if shown is None else exact_add(0, shown)
        case "Avg":
            return [shown["count"], exact_add(0, shown["sum"])]
        case "Reduce":
            return [shown]
        case "Count" if type(shown) is not int:
            raise Misuse(f"The function has returned {shown!r:.80} for a count.")
    return shown
