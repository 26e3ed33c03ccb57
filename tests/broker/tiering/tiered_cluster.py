import asyncio
import contextlib
import random

from aegis_cluster import StreamingEngine
from aegis_cluster.client.admin.status import take_status_snapshot
from aegis_cluster.testing.simulator.object_store import SimulatedStore
from aegis_cluster.wire.messages.records import REMOTE_PROBLEM
from chaos.restore.shop import records
from chaos.tiering import Aborts, leaders
from chaos.tiering_watch import listed_names
from tests.kafka.simulated_broker import SimulatedBroker

TOPIC = "orders"
PADDING = "x" * 300


class TieredCluster(SimulatedBroker):
    def __init__(self, world, store=None):
        self.store = store or SimulatedStore(world.scheduler, random.Random(0))
        for node in world.nodes:
            self.give_store(node, self.store)
        super().__init__(world)
        self.inner = self.call(self.new_engine)

    async def new_engine(self):
        engine = StreamingEngine.connect(self.world.bootstrap, request_timeout=30)
        await engine.start()
        return engine

    def give_store(self, node, store):
        node.kill()
        node.remote_storage = store
        node.start()

    def sleep(self, seconds):
        self.call(asyncio.sleep, seconds)

    def leader(self, topic=TOPIC):
        self.wait_until(lambda: leaders(self.world.nodes, topic), "it has a leader")
        return leaders(self.world.nodes, topic)[0]

    def replicas(self, topic=TOPIC):
        everyone = (partition for node in self.world.nodes for _, partition in node.partitions())
        return [partition for partition in everyone if partition.name.topic == topic]

    def node_of(self, replica):
        (node,) = (n for n in self.world.nodes if n.partition(replica.log_id) is replica)
        return node

    def lose_disk(self, node):
        node.kill()
        node.wipe()
        node.start()
        self.sleep(10)

    def publish(self, numbers, topic=TOPIC):
        for number in numbers:
            self.engine.publish(topic, [number, PADDING], key=str(number % 3))

    def transact(self, numbers, *, aborts):
        async def write():
            async with self.inner.producer(transactional_id="writer") as producer:
                with contextlib.suppress(Aborts):
                    async with producer.transaction() as transaction:
                        for number in numbers:
                            await (await transaction.send(TOPIC, [number, PADDING]))
                        if aborts:
                            raise Aborts

        self.call(write)

    def fill(self, count=60, **options):
        """Create the topic, with all of its records only in remote storage."""
        self.engine.create_topic(TOPIC, **{"local_retention": "1s"} | options)
        self.publish(range(count))
        self.wait_until_remote()

    def wait_until_remote(self, topic=TOPIC):
        def is_remote():
            end = self.leader(topic).high_watermark
            return all(replica.log.begin.offset == end for replica in self.replicas(topic))

        self.wait_until(is_remote, "no replica has records")

    def wait_until_tidy(self):
        def is_tidy():
            objects = (stored for it in self.replicas() for stored in it.state.remote.objects)
            return set(listed_names(self.store, objects)) == self.store.files.keys()

        self.wait_until(is_tidy, "the store has just the listed objects")

    def numbers(self, topic=TOPIC):
        return [message.payload[0] for message in self.call(records, self.inner, topic)]

    def snapshot(self):
        self.call(lambda: self.inner.cluster.refresh(None, self.inner.deadline(10)))
        return self.call(lambda: take_status_snapshot(self.inner.cluster, self.inner.deadline(10)))

    def problems(self):
        shards = (shard for shards in self.snapshot().nodes.values() for shard in shards if shard)
        rows = (row for shard in shards for row in shard.damaged)
        return " ".join(row["why"] for row in rows if row.get("about") == REMOTE_PROBLEM)
