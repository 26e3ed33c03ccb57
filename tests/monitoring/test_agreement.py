"""The command line, `explain`, the metrics, the dashboard and Kafka clients agree on one cluster.

Each interface returns the same facts: how many replicas of `t` are in sync, and the lag of each
group, which is None if it is unknown.
"""

import asyncio
import json
import re
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.errors import KafkaError
from msgspec.structs import replace

from aegis_cluster.cli import app, connection
from aegis_cluster.kafka.messages.cluster import FindCoordinatorRequest, MetadataRequest
from aegis_cluster.kafka.messages.share import AskedShareGroup, DescribeShareGroupOffsetsRequest
from aegis_cluster.kafka.share.acknowledging import ACCEPT
from aegis_cluster.node.local_cluster.catching_up import CatchUpTracker
from aegis_cluster.security.acl.model import ANONYMOUS
from aegis_cluster.testing.simulator.gateways import HTTP_PORT, KAFKA_PORT
from chaos.kafka.wire import framed, response_in
from tests.http.test_dashboard import begin_group
from tests.http.users import GatewayCluster
from tests.kafka.share.members import Member, set_configs
from tests.kafka.simulated_broker import SimulatedBroker
from tests.security.acl.cluster import everything, keyed

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]

GROUPS = {"billing": "t", "stuck": "t", "g": "t", "audit": "secret"}
"""The topic of each group. "stuck" never commits, and "g" is a share group."""
ACLS = "describe cluster", "read group *", "read topic t"


class Interfaces:
    """What the user "ann" is told at one node. Kafka clients have her ACLs without a login."""

    def __init__(self, broker, visitor, capsys):
        self.broker, self.visitor, self.capsys = broker, visitor, capsys
        self.address = f"{visitor.address[0]}:{KAFKA_PORT}"

    def aegis(self, line):
        """The output of a command; None if it fails."""
        code = app.run([*line.split(), "--bootstrap", self.broker.world.bootstrap, "--timeout=5s"])
        out, err = self.capsys.readouterr()
        assert not code or "group" in line, err
        return None if code else json.loads(out) if "--json" in line else " ".join(out.split())

    def get(self, path):
        answer = self.broker.call(self.visitor, f"GET {path}")
        assert answer.status == 200, answer.text
        return answer

    def command_line(self):
        topics = {row["name"]: row for row in self.aegis("cluster status --json")["topics"]}
        groups = self.aegis("group list --json")
        lags = dict.fromkeys(GROUPS) if groups is None else lags_in(groups)
        return len(topics["t"]["partitions"][0]["in_sync"]), lags

    def explain(self):
        def lag(group):
            said = self.aegis(f"explain group {group} --watch 100ms") or "unknown"
            if re.search("unknown|Nobody coordinates", said):
                return None
            return int(re.search(r"(\d+) messages", said)[1])

        held = re.search(
            r"(\d) of 3 replicas hold|has no leader", self.aegis("explain partition t")
        )
        return int(held[1] or 0), {group: lag(group) for group in GROUPS}

    def metrics(self):
        text = self.get("/metrics").text
        sums = re.findall(r'lag_sum{consumergroup="(\w+)".* (\d+)', text)
        in_sync = re.search(r'in_sync_replica{.*topic="t".* (\d)', text)[1]
        assert 'lag_unknown{consumergroup="stuck"' in text
        return int(in_sync), dict.fromkeys(GROUPS) | {name: int(lag) for name, lag in sums}

    def dashboard(self):
        (row,) = self.get("/ui/api/topics/t").json["partition_list"]
        lags = lags_in(self.get("/ui/api/groups").json["groups"])
        for name, lag in lags.items():
            assert self.get(f"/ui/api/rates?group={name}").json["points"][-1]["lag"] == lag, name
            if row["leader"]:
                assert self.get(f"/ui/api/groups/{name}").json["lag"] == lag, name
        return len(row["in_sync"]), lags

    def kafka(self):
        async def lag(group):
            at = TopicPartition(GROUPS[group], 0)
            consumer = AIOKafkaConsumer(
                bootstrap_servers=self.address, group_id=group, enable_auto_commit=False
            )
            try:
                async with asyncio.timeout(2):
                    await consumer.start()
                    end = (await consumer.end_offsets([at]))[at]
                    committed = await consumer.committed(at)
                return None if committed is None else end - committed
            except TimeoutError, KafkaError:
                return None
            finally:
                with suppress(asyncio.CancelledError):
                    await consumer.stop()

        async def ask(request):
            """A broker without a majority closes the connection after its answer."""
            reader, writer = await asyncio.open_connection(self.visitor.address[0], KAFKA_PORT)
            with closing(writer):
                writer.write(framed(request, None))
                size = int.from_bytes(await reader.readexactly(4))
                return response_in(await reader.readexactly(size), request, None)

        topics = self.broker.call(ask, MetadataRequest(None)).topics
        (topic,) = (row for row in topics if row.name == "t")
        offsets = DescribeShareGroupOffsetsRequest([AskedShareGroup("g")])
        (shared,) = self.broker.call(ask, offsets).groups  # aiokafka knows no share groups
        lags = {name: self.broker.call(lag, name) for name in GROUPS if name != "g"}
        lags["g"] = None if shared.error_code else shared.topics[0].partitions[0].lag
        return len(topic.partitions[0].isr_nodes), lags

    def agree_on(self, in_sync, **lags):
        asks = self.command_line, self.explain, self.metrics, self.dashboard, self.kafka
        reported = {ask.__name__: ask() for ask in asks}
        assert reported == dict.fromkeys(reported, (in_sync, dict.fromkeys(GROUPS) | lags))


def lags_in(rows):
    assert all((row["lag"] is None) == bool(row["unknown"]) for row in rows), rows
    assert all(row["type"] in (None, "share" if row["name"] == "g" else "consumer") for row in rows)
    return {row["name"]: row["lag"] for row in rows}


async def begin(engine, kafka):
    for topic in ("t", "secret"):
        await engine.create_topic(topic, partitions=1)
        await engine.publish_many(topic, list(range(10)))
    await begin_group(engine, "billing", "t")
    await begin_group(engine, "audit", "secret")
    stuck = AIOKafkaConsumer(
        "t", bootstrap_servers=kafka, group_id="stuck", auto_offset_reset="earliest",
        enable_auto_commit=False,
    )  # fmt: skip
    await stuck.start()
    await stuck.getone()
    return stuck


def share_three(broker, leader):
    with broker.wire(f"node-1:{KAFKA_PORT}") as wire:
        assert set_configs(wire, auto_offset_reset="earliest") == 0
    member = Member(broker, address=f"{coordinator_of(broker, 'g')}:{KAFKA_PORT}")
    member.ask = broker.wire(f"node-{leader}:{KAFKA_PORT}").ask
    assert len(member.take(max_wait_ms=5_000)) == 10
    assert member.say(ACCEPT, 0, 1, 5) == 0
    member.acknowledge(share_session_epoch=-1)


def coordinator_of(broker, group):
    with broker.wire(f"node-1:{KAFKA_PORT}") as wire:
        return wire.ask(FindCoordinatorRequest(key=group), 1).host


def test_all_interfaces_agree_also_for_a_restricted_user_and_in_an_outage(monkeypatch, capsys):
    with keyed(1) as cluster:
        world = cluster.world
        for node in world.nodes:
            http = node.gateways[-1]
            http._arguments = replace(http._arguments, users=True, serves_data=True, serves_ui=True)
        as_ann = SimpleNamespace(run=world.program("ann").loop.run_until_complete)
        monkeypatch.setattr(connection, "asyncio", as_ann)
        broker = SimulatedBroker(world)
        engine, call = broker.engine._inner, broker.call
        stuck = call(begin, engine, world.kafka)
        leader = engine.cluster.metadata.leaders[
            engine.cluster.metadata.topic("t").partitions[0].log_id
        ]
        share_three(broker, leader)
        behind, witness = sorted({1, 2, 3} - {leader})
        site = GatewayCluster(engine, (f"node-{witness}", HTTP_PORT))
        ann = Interfaces(broker, call(site.user, "ann", *ACLS), capsys)
        call(site.allow, ANONYMOUS, *ACLS)
        ann.get("/ui/api/rates")

        world.network.cut([(leader, behind), (witness, behind)], break_after_us=None)
        broker.engine.publish("t", bytes(70_000))
        cluster.sleep(3)
        ann.agree_on(2, billing=11, g=8, audit=10)

        cluster.enforce(everything("test"))
        ann.agree_on(2, billing=11, g=8)

        call(site.withdraw, "ann", "read topic t")
        status = ann.aegis("cluster status --json")
        assert not re.search('"t"|secret', json.dumps(status))
        assert "hidden topic" in str(CatchUpTracker(f"node-{behind}").missing(status))
        assert ann.aegis("cluster status").startswith("Needs attention: replicas out of sync")
        assert ann.get("/ui/api/cluster").json["under_replicated"]
        call(site.allow, "ann", "read topic t")

        call(stuck.stop)
        for node in (leader, behind):
            world.nodes[node - 1].kill()
        cluster.sleep(12)
        ann.agree_on(0)
        assert "topics that this user may not see" in ann.aegis("cluster status")
        assert ann.get("/ui/api/groups").json["unknown"]
        assert "aegis_consumergroups_listed 0.0" in ann.get("/metrics").text
