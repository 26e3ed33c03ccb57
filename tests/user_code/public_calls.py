"""Finds the public calls that take an object or a function of the application."""

import inspect
import re
from annotationlib import Format

from tests.released.describe import MODULES, public_values

NEUTRAL = set(
    """
    None bool bytes float int str tuple frozenset type Literal Unpack TypeOf ModelT
    datetime timedelta tzinfo uuid UUID os PathLike Path
    Key Seconds Since Size Span StartAt Timeout Place Location HostPort AckWord TaskState WindowKind
    AckMode DeliveryMode Strategy Offset Position TopicPartition Appended Operation
    StreamingEngine EventStore Subscriber SubjectKeys ClientKeys Source Target Stream Table
    SpecialTopic StreamProcessor StreamingConfig TopicConfig ProducerConfig SubscribeConfig
    PersistentConfig VerifyConfig DebeziumConfig TopicChanges TopicOptions TaskOptions
    ProducerKeywords SubscribeOptions PersistentOptions PersistentChanges ProcessorOptions
    BaseException InitVar cdc event
    """.split()  # noqa: SIM905
)
"""The words of annotations for values that cannot change, and for this package's own services.
Any other word makes a call count, so a new alias cannot hide one."""

NOT_FOR_APPLICATIONS = (
    "cli.", "node.", "wire.", "errors.", "cdc.mirror.", "client.", "integrations.eventsourcing.",
    "integrations.celery.", "integrations.django.",
    "testing.plan.", "testing.pytest_plugin.", "testing.simulation.", "testing.streams.",
    "testing.transactions.", "testing.verdicts.", "testing.kafka_",
)  # fmt: skip
"""Modules of this package's own tools, and adapters that only another library calls."""


def takes_users_object(function):
    try:
        parameters = inspect.signature(
            function, annotation_format=Format.FORWARDREF
        ).parameters.values()
    except ValueError:  # a function of C
        return False
    annotations = " ".join(
        re.sub(r"Literal\[.*?\]", "", str(parameter.annotation))
        for parameter in parameters
        if parameter.name not in ("self", "cls")
    )
    return not NEUTRAL.issuperset(re.findall(r"\w+", annotations))


def calls_of(name, value):
    """Yield a function, or a class with its methods and settable properties, by their names."""
    if not inspect.isclass(value):
        yield name, value
        return
    if not issubclass(value, BaseException | tuple | int | str):
        yield name, value
    for member in dir(value):
        found = getattr(value, member, None)
        found = found.fset if isinstance(found, property) else found
        if not member.startswith("_") and (inspect.isfunction(found) or inspect.ismethod(found)):
            yield f"{name}.{member}", found


def public_calls(modules=MODULES):
    """Return their names without modules. A blocking class has the name of its async form."""
    names = set()
    for full_name, value in public_values(modules):
        if full_name.removeprefix("aegis_cluster.").startswith(NOT_FOR_APPLICATIONS):
            continue
        name = full_name.rpartition(".")[2].replace("LazyEngine", "StreamingEngine")
        if callable(value):
            names |= {name for name, call in calls_of(name, value) if takes_users_object(call)}
    return names
