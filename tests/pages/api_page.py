"""The text of docs/api.md: each public name with its signature, its arguments and its errors."""

from __future__ import annotations

import dataclasses
import enum
import importlib
import inspect
import re
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import sync
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

INTRODUCTION: Final = """\
Every public class and function, with its signature, its arguments and the errors that it raises. \
[Errors](errors.md) says what to do about each error.

- `Span` is a `timedelta`, or a text such as `"7d"`. `Size` is a number of bytes, or a text such \
as `"1MB"`.
- `By` is the name of a field or a function of the value; `None` takes the value itself.
- `Seconds` is a number of seconds, a `timedelta`, or a text such as `"30s"`. `Timeout` is the \
same or `None`, which usually means the engine's `request_timeout`.
- `TypeOf[ModelT]` is a class, or an expression such as `Order | None`; `ModelT` stands for it.
- `Several` is one message or a sequence of messages.
- `cdc` and `event` each have a `SQLiteTarget` and a `Position`, which are different classes."""
MODULES: Final = {
    "aegis_cluster": "[Topics](messaging.md), [queues](queues.md) and [models](models.md).",
    "aegis_cluster.stream": "[Stream processing](streams.md).",
    "aegis_cluster.event": "The [event store](events.md).",
    "aegis_cluster.cdc": "[Change data capture](cdc.md).",
    "aegis_cluster.client.leases": "[Leases](leases.md), for jobs that one process does at a time.",
    "aegis_cluster.testing": "[Testing](testing.md) on a simulated cluster.",
}
ALSO: Final = {
    "aegis_cluster.stream": ["aegis_cluster.stream.running.Running"],
    "aegis_cluster.client.leases": [
        "aegis_cluster.client.leases.Lease",
        "aegis_cluster.client.leases.Leases",
    ],
    "aegis_cluster.testing": ["aegis_cluster.testing.world.World"],
}
"""Classes that programs use, though no `__all__` has them."""
INTERNAL: Final = {
    "AggregateRoot": "saved",
    "Aggregator": "form",
    "CDCConfig": "seen masked",
    "DatabaseSink": "write",
    "Event": "take_place_of id_bytes",
    "EventStore": "page scan ends end_of decode decode_all info",
    "LeasedEvent": "of",
    "Leases": "ask",
    "Offset": "resolve time_ms",
    "OutboxConfig": "is_of message",
    "Position": "of as_dict",
    "ReceivedMessage": "source",
    "StreamingEngine": "deadline",
    "SubjectKeys": "encrypt decrypt",
    "World": "close",
}
"""Methods that only the package calls."""
OPAQUE: Final = re.compile(r"\w+Source|\w+Target|Topology|\w+Config|\w+Settings")
"""Classes that programs only create and pass on, apart from `lag`."""
MADE_FOR_YOU: Final = re.compile(
    r"Offset|Stream|Table|WindowedStream|Topology|Window|Running|Pending|Subscriber|Leased\w+"
    r"|ReceivedMessage|Mirror|OutboxRouter|DebeziumPublisher|Change(Subscription|Transaction)"
)
"""Programs call neither these constructors nor those of classes that are "made by" a call."""
WIDTH: Final = 100
ITEM_WORDS: Final = 50


def parts() -> Iterator[str]:
    """Return the headings, paragraphs and blocks of the page."""
    yield INTRODUCTION
    public = {module: _public(module) for module in MODULES}
    listed = {one for names in public.values() for one in names.values() if inspect.isclass(one)}
    sections, rows, seen = [], [], []
    for module, names in public.items():
        sections += [f"## `{module}`", MODULES[module]]
        links = []
        for name, one in names.items():
            again = f"-{seen.count(name.lower())}" if name.lower() in seen else ""
            links.append(f"[`{name}`](#{name.lower()}{again})")
            seen.append(name.lower())
            sections += [f"### `{name}`", *_entry(name, one, listed)]
        rows.append(f"**`{module}`**: {', '.join(links)}")
    yield from rows
    blocking = ", ".join(f"`{name}`" for name in sorted(sync.__all__))
    yield (
        f"**`aegis_cluster.sync`** has these classes without `await`: {blocking}. Import options"
        " and plain values, such as `Offset`, from the modules above."
    )
    yield from sections


def _public(module: str) -> dict[str, Any]:
    """Return the names of a module, without its errors, which have a page of their own."""
    paths = [f"{module}.{name}" for name in getattr(importlib.import_module(module), "__all__", ())]
    found = {}
    for path in paths + ALSO.get(module, []):
        home, _, name = path.rpartition(".")
        one = getattr(importlib.import_module(home), name)
        if not name.startswith("__") and not (inspect.isclass(one) and issubclass(one, AegisError)):
            found[name] = one
    return dict(sorted(found.items(), key=lambda item: item[0].lower()))


def _entry(name: str, one: Any, listed: Collection[type]) -> Iterator[str]:
    if inspect.isclass(one):
        yield from _class(name, one, listed)
    elif inspect.isfunction(one):
        yield from _function(name, one)
    else:
        yield f"`{one!r}`" if isinstance(one, str) else _text(inspect.getdoc(one), ())


def _class(name: str, kind: type, listed: Collection[type]) -> Iterator[str]:
    about = inspect.getdoc(kind) or ""
    if issubclass(kind, enum.Enum):
        yield _text(about, kind.__members__)
        members = ", ".join(f"`{one.name}` (`{one.value!r}`)" for one in kind)
        yield f"Members: {members}."
        return
    is_made = "made by" in about or MADE_FOR_YOU.fullmatch(name)
    has_own = dataclasses.is_dataclass(kind) or issubclass(kind, tuple) or _is_ours(kind.__init__)
    if has_own and not is_made and (signature := _signature(name, kind)) != f"{name}()":
        yield f"```py\n{signature}\n```"
    names = inspect.signature(kind).parameters if has_own else ()
    yield _text(about, [*names, *getattr(kind, "__annotations__", ())])
    if not is_made and _is_ours(vars(kind).get("__init__")) and kind.__init__.__doc__:
        yield _text(inspect.getdoc(kind.__init__), names)
    if constants := [f"`{each}`" for each in vars(kind) if re.fullmatch("[A-Z][A-Z_]+", each)]:
        yield f"Constants: {', '.join(constants)}."
    bases = [base for base in kind.__mro__[1:] if base in listed]
    if bases:
        yield f"It is a subclass of `{bases[0].__name__}`."
    methods = _members(name, kind, bases)
    attributes = [
        f"- `{each}`: {_plain(inspect.getdoc(one))}"
        for each, one in methods.items()
        if isinstance(one, property)
    ]
    if attributes:
        yield "Attributes:"
        yield "\n".join(attributes)
    for each, one in methods.items():
        if not isinstance(one, property):
            yield f"#### `{name}.{each}`"
            yield from _function(each, getattr(kind, each))


def _members(name: str, kind: type, bases: list[type]) -> dict[str, Any]:
    """Return the methods and properties that programs use and that no listed base explains."""
    if any(base.__name__ in {"Aggregator", "Target"} for base in bases):
        return {}
    found = {}
    for owner in kind.__mro__:
        if any(issubclass(base, owner) for base in bases):
            continue
        for each, one in vars(owner).items():
            function = one.fget if isinstance(one, property) else getattr(one, "__func__", one)
            if not each.startswith("_") and _is_ours(function):
                found.setdefault(each, one)
    if OPAQUE.fullmatch(name):
        return {each: one for each, one in found.items() if each == "lag"}
    hidden = INTERNAL.get(name, "").split()
    return {each: one for each, one in found.items() if each not in hidden}


def _is_ours(function: Any) -> bool:
    return inspect.isfunction(function) and function.__module__.startswith("aegis_cluster")


def _function(name: str, function: Any) -> Iterator[str]:
    prefix = "async " if inspect.iscoroutinefunction(inspect.unwrap(function)) else ""
    yield f"```py\n{_signature(prefix + name, function)}\n```"
    if about := inspect.getdoc(function):
        yield _text(about, inspect.signature(function).parameters)


def _signature(name: str, function: Any) -> str:
    """Return the signature, on one line if it fits."""
    signature = inspect.signature(function)
    words: list[str] = []
    for one in signature.parameters.values():
        if one.kind is one.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        if one.name != "self" and not one.name.startswith("_"):
            words.append(_parameter(one))
    returns = signature.return_annotation
    is_told = not inspect.isclass(function) and returns is not signature.empty
    end = f") -> {_type(returns)}" if is_told else ")"
    line = f"{name}({', '.join(words)}{end}"
    if len(line) <= WIDTH:
        return line
    return "\n".join([f"{name}(", *(f"    {word}," for word in words), end])


def _parameter(one: inspect.Parameter) -> str:
    if one.kind in {one.VAR_KEYWORD, one.VAR_POSITIONAL}:
        return ("**" if one.kind is one.VAR_KEYWORD else "*") + one.name
    text = one.name if one.annotation is one.empty else f"{one.name}: {_type(one.annotation)}"
    return text if one.default is one.empty else f"{text} = {_value(one.default)}"


def _type(annotation: Any) -> str:
    text = getattr(annotation, "__forward_arg__", annotation)
    return text if isinstance(text, str) else inspect.formatannotation(text)


def _value(default: Any) -> str:
    if isinstance(default, enum.Enum):
        return f"{type(default).__name__}.{default.name}"
    for name, constant in vars(type(default)).items():
        if constant is default and name.isupper():
            return f"{type(default).__name__}.{name}"
    text = repr(default).removeprefix("datetime.")
    return "..." if "<" in text else text


def _text(docstring: str | None, names: Collection[str]) -> str:
    """Return a docstring with an item for each argument, and its errors in their own paragraph."""
    name = "|".join(map(re.escape, names)) or "(?!)"
    argument = rf"((?:{name})(?:, (?:{name}))*(?:=\w+)?): "
    start = r"(?:^|(?<=[.:] ))"
    found = []
    for paragraph in (docstring or "").split("\n\n"):
        if paragraph.startswith("    "):
            found.append(f"```\n{inspect.cleandoc(chr(10) + paragraph)}\n```")
            continue
        for piece in re.split(rf"{start}(?=(?:Raises|\w+ing raises) )", _plain(paragraph)):
            text, *arguments = re.split(start + argument, piece)
            pairs = zip(arguments[::2], arguments[1::2], strict=True)
            items = [_item(each, about.strip()) for each, about in pairs]
            found += [re.sub(r"^Raises", "**Raises**", text.strip()), "\n".join(items)]
    text = "\n\n".join(filter(None, found))
    return re.sub(r"^( *- .*)\n\n(?=- )", r"\1\n", text, flags=re.MULTILINE)


def _item(names: str, about: str) -> str:
    """Return the item of an argument. A long text gets an inner item for each value that it
    explains, and what is still too long, one for each sentence."""
    if len(about.split()) > ITEM_WORDS:
        cases = re.split(r'(?<=\.) (?=`"\w+"`: )', about)
        about = "\n  - ".join(
            re.sub(r'(?<=[\w`)"]\.) ', "\n    - " if number else "\n  - ", case)
            if len(case.split()) > ITEM_WORDS
            else case
            for number, case in enumerate(cases)
        )
    return f"- `{names.replace(', ', '`, `')}`: {about}"


def _plain(text: str | None) -> str:
    return " ".join((text or "").split())
