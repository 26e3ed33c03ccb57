"""A topic with its cluster, clients and judge, and the steps that its life is drawn from.

A step allows a loss only as far as its command has named it, before it runs that command.
"""

from __future__ import annotations

import json
import random
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import InvalidTopic, RequestTimeout
from aegis_cluster.migration.cutover import Cutover
from aegis_cluster.migration.importer import KafkaImport
from aegis_cluster.migration.options import ImportOptions
from aegis_cluster.migration.source import SourceGroup
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.wire.partitioner import partition_for
from chaos.life.clients import (
    GROUPS,
    KAFKA_GROUP,
    KAFKA_WRITER,
    LAST_GROUP,
    NATIVE_GROUP,
    NATIVE_WRITER,
    TOPIC,
    Clients,
    value_of,
)
from chaos.life.ledger import Ledger
from chaos.model_kafka import ModelKafka
from chaos.tiering import leaders

if TYPE_CHECKING:
    from aegis_cluster import TopicDescription
    from chaos.life.cluster import TieredCluster

IMPORT: Final = ImportOptions((TOPIC,))
WRITERS: Final = (NATIVE_WRITER, KAFKA_WRITER)
PARTITIONS_MAX: Final = 8
NODES_MAX: Final = 4
FIRST_COMMIT_S: Final = 10
"""Until then, a Kafka group that is new skips to the end after each rebalance."""


class Life:
    """The steps are its methods in `STEPS`. One that does not apply now returns False."""

    def __init__(self, cluster: TieredCluster, rng: random.Random) -> None:
        self.cluster = cluster
        self.ledger = Ledger()
        self.clients = Clients(cluster, self.ledger, rng)
        self._rng = rng
        self._kafka = ModelKafka(random.Random(rng.random()))
        self._in_kafka: set[int] = set()
        self._backups = MemoryArchive()
        self._backed_up: set[int] = set()
        """The records that were acknowledged before the last backup."""

    def topic(self) -> TopicDescription:
        return self.cluster.run(self.cluster.engine.describe_topic(TOPIC))

    @property
    def is_importing(self) -> bool:
        return self.topic().settings.is_importing

    def _alter(self, options: str, names: str = "") -> str:
        """Run the command, whose dry run must have these words. Returns what that has said."""
        said = self.cluster.aegis(f"topic alter {TOPIC} {options} --dry-run")
        if names not in said:
            self.ledger.problems.append(f"`topic alter {options}` does not say {names!r}: {said}")
        self.cluster.aegis(f"topic alter {TOPIC} {options}")
        return said

    def begin(self, *, is_imported: bool) -> None:
        partitions = self._rng.choice((1, 2))
        if is_imported:
            self._kafka.create(TOPIC, partitions)
            self._use_kafka()
            self._import()
        else:
            self.cluster.aegis(f"topic create {TOPIC} --partitions {partitions}")
            self.clients.start(*GROUPS)
            self.cluster.sleep(FIRST_COMMIT_S)
            self.clients.start(*WRITERS)

    def after_step(self) -> None:
        topic = self.topic()
        if topic.settings.compacts:
            self.ledger.allow_compaction()
        if self._is_store_away:
            self._allow_kafkas_disorder()

    def _allow_kafkas_disorder(self) -> None:
        """A growth says that a Kafka group gets all partitions if it commits nothing for a time."""
        if self.cluster.engine.cluster.metadata.topic(TOPIC).growth.boundaries:
            self.ledger.allow_disorder(KAFKA_GROUP)

    def end(self) -> None:
        """Let all groups read to the end, and a new one from the beginning."""
        self._end_outage()
        self.cut_over()
        self.cluster.sleep(2)
        self.clients.stop(*WRITERS)
        self.after_step()
        self.clients.start(*GROUPS, LAST_GROUP)
        for group in (*GROUPS, LAST_GROUP):
            with suppress(TimeoutError):
                self.cluster.until("it has all", lambda: not self.ledger.missing(group))  # noqa: B023
            if missing := self.ledger.missing(group):
                self.ledger.problems.append(f"{group} lacks {len(missing)}, such as {missing[0]}")

    # ---- the move from Kafka

    def _use_kafka(self) -> None:
        """Write to Kafka, and let each group read a part there."""
        kafka = self._kafka
        for _ in range(self._rng.randint(20, 60)):
            record = self.clients.next_record(self._rng.choice(WRITERS))
            partition = partition_for(record.key.encode(), len(kafka.logs))
            log = kafka.log(TOPIC, partition)
            record.place = partition, log.end
            self._in_kafka.add(record.number)
            log.append(record.key.encode(), value_of(record), self.cluster.run(_now_ms()))
        for group in GROUPS:
            known = kafka.known_groups.get(group, SourceGroup(group, {})).offsets
            offsets = {}
            for place, log in kafka.logs.items():
                first = known.get(place, (0, ""))[0]
                offsets[place] = self._rng.randint(first, log.end), ""
                for offset, _, _, value, _ in log.records[first : offsets[place][0]]:
                    self.ledger.deliver(group, int(value or b""), (place.partition, offset))
            kafka.known_groups[group] = SourceGroup(group, offsets)

    def _import(self) -> None:
        self.cluster.run(KafkaImport(self._kafka, IMPORT, follow=False).copy(self.cluster.engine))

    def import_more(self) -> bool:
        if not self.is_importing:
            return False
        self._use_kafka()
        self._import()
        return True

    def cut_over(self) -> bool:
        if not self.is_importing:
            return False
        self._end_outage()
        self.cluster.run(Cutover(self.cluster.engine, self._kafka, IMPORT, quiet_s=0.1).run())
        self.clients.start(*GROUPS, *WRITERS)
        return True

    # ---- settings

    def grow(self) -> bool:
        have = self.topic().partitions
        count = self._rng.choice((2 * have, 2 * have, have + 1))
        if count > PARTITIONS_MAX or self.is_importing:
            return False
        follows_advice = self._rng.random() < 0.6
        if follows_advice:
            self.clients.stop(KAFKA_WRITER)
        else:
            self.clients.is_kafka_stale = True
        try:
            said = self._alter(f"--partitions {count}")
        except InvalidTopic as error:
            if have > 1 or "--partitioner" not in str(error):
                raise
            self._alter("--partitioner murmur2")  # which it names for these Kafka clients
            said = self._alter(f"--partitions {count}")
        if "new messages before its older ones" in said:
            self.ledger.allow_disorder(KAFKA_GROUP)
        self.clients.start(KAFKA_WRITER)
        return True

    def turn_tiering_on(self) -> bool:
        if self.topic().settings.compacts:
            return False
        local = self._rng.choice(("--local-retention 1s", "--local-retention-bytes 2KB"))
        self._alter(f"--remote-storage on {local}")
        return True

    def turn_tiering_off(self) -> bool:
        if not self.topic().settings.is_tiered:
            return False
        self._alter("--remote-storage off")
        return True

    def change_retention(self) -> bool:
        if self.is_importing:  # the cutover would refuse a limit that Kafka does not have
            return False
        self._alter(self._rng.choice(("--retention 30d", "--retention-bytes 1GB")))
        return True

    def expire(self) -> bool:
        """Shorten the retention for a while."""
        if self.is_importing or self.topic().settings.compacts:
            return False
        self._alter("--retention 5s", names="Messages older than 5s")
        self.cluster.sleep(10)
        self._alter("--retention 7d")
        # A Kafka group whose offset has expired skips to the end by default, as it does in Kafka.
        self.clients.start(KAFKA_GROUP)
        self.cluster.sleep(FIRST_COMMIT_S)
        if self.ledger.missing(NATIVE_GROUP):  # a native one fails with this advice
            self.clients.stop(NATIVE_GROUP)
            self.cluster.aegis(f"group reset {NATIVE_GROUP} --to earliest")
            self.ledger.allow_repeats()
        self.ledger.allow_loss(lambda _: True)
        return True

    def change_cleanup(self) -> bool:
        settings = self.topic().settings
        if settings.was_tiered or settings.is_importing:
            return False
        if settings.compacts:
            self._alter("--cleanup delete")
            self.ledger.allow_compaction()
        else:
            self._alter("--cleanup compact", names="only the newest message would be kept")
            self.cluster.sleep(10)
        return True

    def change_replication(self) -> bool:
        self._alter(f"--replication-factor {self._rng.choice((1, 1, 2, 3))}")
        self.cluster.until("the replicas are in place", self.cluster.is_whole)
        return True

    # ---- backups

    def back_up(self) -> bool:
        acknowledged = {record.number for record in self.ledger.records if record.place}
        try:
            self.cluster.back_up("admin", self._backups)
        except RequestTimeout:
            if not self._is_store_away:
                raise
        else:
            self._backed_up = acknowledged
        return True

    def restore(self) -> bool:
        if not self._backed_up:
            return False
        self._end_outage()
        self.clients.kill_all()
        kept = self._backed_up | self._in_kafka
        self.ledger.allow_loss(lambda record: record.number not in kept)
        self.ledger.allow_repeats()
        self.cluster.restore(self._backups, 3)
        if not self.is_importing:
            self.clients.start(*GROUPS, *WRITERS)
        return True

    # ---- nodes

    def add_node(self) -> bool:
        if len(self.cluster.nodes) >= NODES_MAX:
            return False
        self.cluster.add_node()
        self.cluster.until("the node has joined", self.cluster.is_whole)
        self.cluster.aegis("cluster rebalance")
        self.cluster.until("the replicas have moved", self.cluster.is_whole)
        return True

    def lose_only_replica(self) -> bool:
        self._alter("--replication-factor 1")
        self.cluster.sleep(1)
        return self.lose_nodes()

    def lose_nodes(self) -> bool:
        """One or two nodes come back with empty disks. Recover what has lost its majority."""
        cluster = self.cluster
        cluster.until("the cluster is whole", cluster.is_whole)
        is_importing = self.is_importing
        serving = leaders(cluster.nodes, TOPIC)
        uploaded: dict[int, int] = {
            leader.name.partition: objects[-1].end.offset
            for leader in serving
            if (objects := leader.state.remote.objects)
        }
        first = cluster.world.nodes[self._rng.choice(serving).replica.me.node - 1]
        for node in dict.fromkeys([first, self._rng.choice(cluster.nodes)]):
            node.lose_power()
            node.wipe()
            node.start()
        cluster.sleep(6)
        self._recover(uploaded, is_importing)
        if self._is_store_away and len(leaders(cluster.nodes, TOPIC)) < len(serving):
            self._end_outage()
            self._recover(uploaded, is_importing)
        self._allow_kafkas_disorder()
        cluster.until("the cluster is whole again", cluster.is_whole)
        self.ledger.allow_repeats()
        return True

    def _recover(self, uploaded: dict[int, int], is_importing: bool) -> None:
        self.ledger.allow_repeats()
        try:
            said = self.cluster.aegis("cluster recover --allow-empty --dry-run --json")
        except CommandFailed:  # there is nothing to recover, or it has to wait for the store
            return
        for row in json.loads(said[said.index("{") :])["partitions"]:
            if row["topic"] == TOPIC and row["may_lose"] and not is_importing:
                self._allow_loss_from(row, uploaded.get(row["partition"], 0))
        self.cluster.aegis("cluster recover --allow-empty")

    def _allow_loss_from(self, row: dict[str, Any], uploaded: int) -> None:
        partition, end = row["partition"], row["end_offset"]
        if end < uploaded:
            self.ledger.problems.append(
                f"a recovery gives up what is uploaded to {uploaded}: {row}"
            )
        first, last = (partition, end), (partition, row["next_offset"])
        self.ledger.allow_loss(lambda record: first <= (record.place or (-1, 0)) < last)

    # ---- the store, and readers that fall behind

    @property
    def _is_store_away(self) -> bool:
        return self.cluster.store.is_down or self.cluster.store.stand_in is not None

    def _end_outage(self) -> None:
        if self._is_store_away:
            self._allow_kafkas_disorder()
        self.cluster.store.is_down = False
        self.cluster.store.stand_in = None

    def disturb_store(self, stand_in: type[MemoryArchive] | None = None) -> bool:
        """Begin an outage, which lasts through the next steps."""
        store = self.cluster.store
        if self._is_store_away or not store.marks.files:  # an unused one is like any other
            return False
        store.is_down = stand_in is None
        store.stand_in = stand_in and stand_in()
        return True

    def mend_store(self) -> bool:
        was_away = self._is_store_away
        self._end_outage()
        return was_away

    def toggle_group(self) -> bool:
        if self.is_importing:
            return False
        group = self._rng.choice(GROUPS)
        (self.clients.stop if self.clients.runs(group) else self.clients.start)(group)
        return True


async def _now_ms() -> int:
    return now_ms()
