"""Decides which topics an import creates, and with which settings."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.topic_roles import USER, role_by_name
from aegis_cluster.errors import ConfigError, InvalidTopic
from aegis_cluster.ids import SCHEMAS_TOPIC
from aegis_cluster.kafka.admin import config_values
from aegis_cluster.kafka.admin.topic_settings import DEFAULTS, changes_for
from aegis_cluster.limits import DEFAULT_REPLICATION, MESSAGE_BYTES_MAX
from aegis_cluster.wire.descriptions import settings_with
from aegis_cluster.wire.kafka_configs import SEGMENT_SIZE
from aegis_cluster.wire.topic_rules import check_counts, check_topic_name

if TYPE_CHECKING:
    from aegis_cluster.migration.options import ImportOptions
    from aegis_cluster.migration.source import SourceConfig, SourceTopic
    from aegis_cluster.wire.descriptions import TopicInfo, TopicSettings

STATUS_TOPIC: Final = "aegis.kafka-import"
_OF_KAFKAS_BROKERS: Final = ("follower.replication.throttled", "leader.replication.throttled")


@dataclass(slots=True)
class TopicPlan:
    """One topic of the source.

    state: `new`, `importing`, or `cut over`.
    obstacles: the reasons why it cannot be imported.
    remarks: how its copy will differ.
    """

    source: SourceTopic
    state: str
    settings: TopicSettings = DEFAULTS
    replicas: int = 1
    obstacles: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)


def selected(topics: Mapping[str, SourceTopic], options: ImportOptions) -> list[SourceTopic]:
    """The registry's topic is left out, because its schemas are merged with those here."""
    return [
        topic
        for name, topic in sorted(topics.items())
        if options.selects(name) and name not in (SCHEMAS_TOPIC, STATUS_TOPIC)
    ]


def plan_existing(source: SourceTopic, local: TopicInfo) -> TopicPlan:
    state = "importing" if local.settings.is_importing else "cut over"
    plan = TopicPlan(source, state, local.settings, local.replication_factor)
    if local.token != source.token and local.settings.is_importing:
        plan.obstacles.append(
            f"{source.name} was created again in Kafka, or its copy is from another cluster. Remove"
            f" the copy with `aegis kafka import-remove --topics {source.name}`, and import again."
        )
    elif local.token != source.token:
        plan.obstacles.append(
            f"{source.name} exists here already, and is not overwritten. Leave it out with"
            " --topics, or delete it here."
        )
    elif local.settings.is_importing and len(local.partitions) > source.partitions:
        plan.obstacles.append(
            f"{source.name} has {len(local.partitions)} partitions here, and {source.partitions} in"
            " Kafka. Add the others there."
        )
    return plan


def plan_new(
    source: SourceTopic, configs: Mapping[str, SourceConfig], nodes: int, options: ImportOptions
) -> TopicPlan:
    # One replica is Kafka's default and all that a single broker allows, so it is seldom a choice.
    plan = TopicPlan(source, "new", replicas=min(max(source.replicas, DEFAULT_REPLICATION), nodes))
    name = source.name
    try:
        check_topic_name(name)
        check_counts(name, source.partitions, plan.replicas)
        if role_by_name(name) is not USER:
            raise InvalidTopic(f"The name {name} is reserved here.")
    except InvalidTopic as error:
        plan.obstacles.append(f"{error} Leave it out with --topics.")
    if plan.replicas < source.replicas:
        plan.remarks.append(f"{name} gets {plan.replicas} of its {source.replicas} replicas.")
    plan.settings = replace(settings_for(plan, configs, options), is_importing=True)
    if plan.settings.is_tiered:
        plan.remarks.append(
            f"{name} is tiered, so the nodes need remote storage. To keep all of it on their disks,"
            " add --skip-config remote.storage.enable."
        )
    return plan


def settings_for(
    plan: TopicPlan, configs: Mapping[str, SourceConfig], options: ImportOptions
) -> TopicSettings:
    """Return the settings that these configs mean, and note in the plan what they cannot."""
    topic = plan.source.name
    texts = {}
    for name, config in sorted(configs.items()):
        if not _is_copied(name, config):
            continue
        if name in options.skip_configs and name == config_values.BATCH_BYTES:
            texts[name] = str(min(int(config.value), MESSAGE_BYTES_MAX))
            plan.remarks.append(f"{topic} gets {name}={texts[name]}.")
        elif name in options.skip_configs:
            plan.remarks.append(f"{topic} does not get {name}={config.value}.")
        elif why := _why_not_honored(name, config.value):
            plan.obstacles.append(
                f"{topic} has {name}={config.value}, which cannot be honored: {why} To import it"
                f" without that, add --skip-config {name}."
            )
        else:
            texts[name] = config.value
    try:
        return settings_with(DEFAULTS, changes_for(topic, DEFAULTS, texts))
    except ConfigError as error:
        plan.obstacles.append(f"The configs of {topic} cannot be used: {error}")
        return DEFAULTS


def _is_copied(name: str, config: SourceConfig) -> bool:
    """A topic also has what its brokers set for all topics, such as `log.retention.hours`."""
    if config.is_own:
        return not name.startswith(_OF_KAFKAS_BROKERS)
    usual = config_values.WITH_EFFECT.get(name)
    return usual is not None and name != SEGMENT_SIZE and config.value != usual.default


def _why_not_honored(name: str, value: str) -> str:
    try:
        value = config_values.checked(name, value)
    except ConfigError as error:
        return str(error)
    if name == config_values.BATCH_BYTES and int(value) > MESSAGE_BYTES_MAX:
        return f"A message has at most {MESSAGE_BYTES_MAX:,} bytes here."
    return ""
