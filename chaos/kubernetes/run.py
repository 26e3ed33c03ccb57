"""The life of one release of the chart, while native and Kafka clients write."""

from __future__ import annotations

import base64
import json
import os
import secrets
import ssl
import subprocess
import time
import urllib.request
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.sync import StreamingEngine
from chaos.kafka.producers.running import NumberedProducer
from chaos.kubernetes.daemons import WAIT_MAX_S, ZONE, apply, kubectl, succeeds, until
from chaos.kubernetes.isolation import OUTER_ADDRESS, OUTSIDE, run
from chaos.rolling.programs import COMMITS, PREVIOUS, ROOT, TODAY, Program, released

if TYPE_CHECKING:
    from collections.abc import Callable

CHART: Final = ROOT / "nodes" / "chart"
TOPIC: Final = "orders"
PARTITIONS: Final = 6
SERVICE: Final = "aegis.default.svc.cluster.local"
NODES: Final = "-l app.kubernetes.io/component=node"
VALUES: Final = {
    # Five pods have to fit the machine.
    "resources": {"requests": {"cpu": "200m", "memory": "256Mi"}, "limits": {"memory": "512Mi"}},
    "minReadySeconds": 0,  # only the rolling update needs the default
    "spread": {"readZoneFromNode": True},
    "kafka": {"external": {"enabled": True, "host": OUTER_ADDRESS}},
    "dashboard": {"enabled": True},
    "backup": {"enabled": True, "existingClaim": "backups", "schedule": "0 0 29 2 *"},
}


class Run:
    """problems: what went wrong. pauses: for each step and client, the longest time in seconds in
    which a partition acknowledged nothing."""

    def __init__(self) -> None:
        self.problems: list[str] = []
        self.pauses: dict[str, dict[str, float]] = {}
        self._producers: list[NumberedProducer] = []
        self._password = secrets.token_hex()

    def all(self) -> None:
        with ExitStack() as stack:
            self._step(self.install)
            self._start_producers(stack)
            self._step(self.grow_to_five)
            self._step(self.shrink_to_three)
            self._step(self.refuse_to_shrink_to_two)
            self._step(self.lose_a_volume)
            self._step(self.delete_all_pods)
            self._step(self.rolling_update)
            self._step(self.use_the_options)
            for producer in self._producers:
                producer.finish(WAIT_MAX_S)
        self._judge_records()
        self._step(self.reinstall)
        self._judge_records()
        self._step(self.roll_back_after_losing_all_volumes)
        self._judge_records()

    def from_previous_release(self) -> None:
        with ExitStack() as stack:
            self._step(self.install_previous_release)
            self._start_producers(stack)
            self._step(self.upgrade)
            self._step(self.roll_back)
            self._step(self.upgrade)
            self._step(self.finalize)
            for producer in self._producers:
                producer.finish(WAIT_MAX_S)
        self._judge_records()

    # ---- steps

    def install(self) -> None:
        """The first attempt names a missing image, and an upgrade repairs it."""
        _prepare_namespace()
        run(f"helm install aegis '{CHART}' --values values.json --set image.tag=missing")
        run(f"helm upgrade aegis '{CHART}' --reset-values --values values.json")
        kubectl(f"delete pods {NODES}")
        _await_pods(3)
        self._add_shop(f"--producer --topic {TOPIC}")

    def install_previous_release(self) -> None:
        _prepare_namespace()
        chart = Path("previous.tgz").resolve()
        tree = f"{COMMITS[PREVIOUS]}:nodes/chart"
        run(f"git -C '{ROOT}' archive --prefix aegis-cluster/ --output '{chart}' {tree}")
        _helm(f"install --values values.json --set-string image.tag={PREVIOUS}", chart)
        self._add_shop(rights="")
        self._expect_release(released(PREVIOUS))

    def upgrade(self) -> None:
        _helm("upgrade --reuse-values --set image.tag=")
        self._expect_release(TODAY)

    def roll_back(self) -> None:
        run(f"helm rollback aegis 1 --wait --timeout {WAIT_MAX_S}s")
        self._expect_release(released(PREVIOUS))

    def finalize(self) -> None:
        """The user of the previous release had no ACLs, and keeps its access."""
        _aegis("cluster finalize")
        self._use_dashboard()
        self._back_up()

    def rolling_update(self) -> None:
        before = _pods()
        values = {name: value for name, value in VALUES.items() if name != "minReadySeconds"}
        Path("changed.json").write_text(json.dumps(values | {"settings": {"kafka_partitions": 5}}))
        _helm("upgrade --reset-values --values changed.json")
        kubectl(f"rollout status statefulset/aegis --timeout {WAIT_MAX_S}s")
        until("the leaders to return", _are_preferred_leaders)
        self._expect(
            "pods that were not replaced", set(before.values()) & set(_pods().values()), set()
        )

    def grow_to_five(self) -> None:
        before = _pods()
        _helm("upgrade --reuse-values --set replicas=5")
        _aegis("cluster rebalance --wait")
        self._expect("pods that growth has kept", before.items() <= _pods().items(), True)
        self._expect(
            "nodes with replicas", [member["replicas"] > 0 for member in _members()], [True] * 5
        )

    def shrink_to_three(self) -> None:
        _helm("upgrade --reuse-values --set replicas=3")
        until("two volumes to go", lambda: len(_get("pvc")["items"]) == 3)
        self._expect("nodes", [node["name"] for node in _members()], sorted(_pods()))

    def refuse_to_shrink_to_two(self) -> None:
        before = _pods()
        is_done = succeeds(f"helm upgrade aegis '{CHART}' --reuse-values --set replicas=2")
        self._expect("three replicas on two nodes", (is_done, _pods()), (False, before))
        self._expect("states", {node["state"] for node in _members()}, {"active"})

    def lose_a_volume(self) -> None:
        volume = _get("pvc data-aegis-0")["spec"]["volumeName"]
        kubectl("delete pvc data-aegis-0 --wait=false")
        kubectl("delete pod aegis-0")
        _await_pods(3)
        self._expect(
            "the same volume", _get("pvc data-aegis-0")["spec"]["volumeName"] == volume, False
        )

    def delete_all_pods(self) -> None:
        kubectl(f"delete pods {NODES}")
        _await_pods(3)

    def use_the_options(self) -> None:
        self._expect("racks", {node["rack"] for node in _members()}, {ZONE})
        lines = kubectl("logs aegis-1 -c node").splitlines()
        self._expect("nodes in the log", {json.loads(line)["node"] for line in lines}, {"aegis-1"})
        until("the budget", lambda: _get("pdb aegis")["status"]["disruptionsAllowed"] == 1)
        self._use_dashboard()
        self._ask_for_metrics()
        self._back_up()
        self._run_worker()
        run(f"helm test aegis --timeout {WAIT_MAX_S}s")

    def reinstall(self) -> None:
        """Volumes and the secret outlive their release, and `init` then changes nothing."""
        run("helm uninstall aegis --wait")
        until("the pods to go", lambda: not _pods())
        _helm("install --values values.json")

    def roll_back_after_losing_all_volumes(self) -> None:
        """The nodes wait for a restore, although the first revision has the Job `init`."""
        self._back_up()
        _helm("upgrade --reuse-values")
        kubectl("delete pvc data-aegis-0 data-aegis-1 data-aegis-2 --wait=false")
        kubectl(f"delete pods {NODES}")
        run(f"helm rollback aegis 1 --timeout {WAIT_MAX_S}s")
        kubectl(f"wait --for condition=Complete job/aegis-init-1 --timeout {WAIT_MAX_S}s")
        until("aegis-1", lambda: succeeds("kubectl exec aegis-1 -c node -- true"))
        run(f"cp -a '{_volume('backups')}/aegis' '{_volume('data-aegis-1')}/backups'")
        until("the restore", _try_to_restore)
        _await_pods(3)

    # ---- options

    def _use_dashboard(self) -> None:
        login = base64.b64encode(f"shop:{self._password}".encode()).decode()
        context = ssl.create_default_context(cafile="ca.crt")
        for path, wanted in (("ui/", "<html"), ("topics", TOPIC)):
            url, headers = f"https://{SERVICE}:8081/{path}", {"Authorization": f"Basic {login}"}
            request = urllib.request.Request(url, headers=headers)
            with urllib.request.urlopen(request, timeout=WAIT_MAX_S, context=context) as answer:
                self._expect(f"{wanted} at {url}", wanted in answer.read().decode(), True)

    def _ask_for_metrics(self) -> None:
        """Without a login, they name no topic."""
        url = "https://aegis-0.aegis-nodes.default.svc.cluster.local:9100/metrics"
        context = ssl.create_default_context(cafile="ca.crt")
        with urllib.request.urlopen(url, timeout=WAIT_MAX_S, context=context) as answer:
            metrics = answer.read().decode()
        self._expect(
            "nodes and topics", ("kafka_brokers" in metrics, TOPIC in metrics), (True, False)
        )

    def _back_up(self) -> None:
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        name = {"name": "backups"}
        apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": name, "spec": spec})
        kubectl("create job backup --from cronjob/aegis-backup")
        kubectl(f"wait --for condition=Complete job/backup --timeout {WAIT_MAX_S}s")
        kubectl("delete job backup")
        self._expect("a backup", "The last backup was" in _aegis("cluster status"), True)

    def _run_worker(self) -> None:
        _aegis("topic create mails")
        credential = _aegis("keys issue mailer --consumer --topic mails --queue senders")
        kubectl("create secret generic mailer --from-file=credential=/dev/stdin", credential)
        kubectl(f"apply -f '{CHART}/examples/worker.yaml'")
        kubectl(f"rollout status deployment/mailer --timeout {WAIT_MAX_S}s")
        _aegis("publish mails", "ann\n")
        until("the job", lambda: '"message": "sent to ann"' in kubectl("logs deployment/mailer"))
        kubectl("delete deployment mailer")

    # ---- clients

    def _add_shop(self, rights: str) -> None:
        _aegis(f"topic create {TOPIC} --partitions {PARTITIONS} --replication-factor 3")
        _aegis(f"user add shop {rights}", self._password)
        authority = _get("secret aegis-tls")["data"]["ca.crt"]
        Path("ca.crt").write_bytes(base64.b64decode(authority))
        self._credential = _aegis("keys issue shop").strip()

    def _start_producers(self, stack: ExitStack) -> None:
        login = {
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": "shop",
            "sasl.password": self._password,
            "ssl.ca.location": "ca.crt",
            "message.timeout.ms": WAIT_MAX_S * 1_000,
            "log_level": 0,
        }
        variables = {"AEGIS_CREDENTIAL": self._credential}
        outer = ",".join(f"{OUTER_ADDRESS}:{31090 + number}" for number in range(3))
        # librdkafka's threads spin while they wait for answers after a change of leader. Three of
        # them would weigh more than all pods together, and starve those that they wait for.
        polite = ("nice", "-n", "10")
        for client, bootstrap, name, settings, prefix in (
            ("native", f"tcp://{SERVICE}:7101", "native", variables, ()),
            ("librdkafka", f"{SERVICE}:9092", "kafka", login, polite),
            ("librdkafka", outer, "outside", login, (*polite, "ip", "netns", "exec", OUTSIDE)),
        ):
            producer = NumberedProducer(
                client, bootstrap, TOPIC, name, pause_ms=50, settings=settings, prefix=prefix
            )
            self._producers.append(stack.enter_context(producer))
        self._await_writes()

    def _await_writes(self) -> None:
        now = time.monotonic()
        for producer in self._producers:
            until(
                producer.name,
                lambda watched=producer: len(watched.acknowledged_since(now)) == PARTITIONS,  # type: ignore[misc]
            )

    def _step(self, step: Callable[[], None]) -> None:
        begun = time.monotonic()
        step()
        _aegis(f"cluster status --ready --wait {WAIT_MAX_S}s")
        writing = [producer for producer in self._producers if producer.is_running]
        if writing:
            self._await_writes()
        pauses = {producer.name: _longest_pause(producer, begun) for producer in writing}
        self.pauses[step.__name__] = pauses
        print(f"{step.__name__}: {time.monotonic() - begun:.0f} s, pauses {pauses}", flush=True)

    def _judge_records(self) -> None:
        secret = base64.b64decode(_get("secret aegis")["data"]["secret"]).decode()
        os.environ["AEGIS_SECRET"] = secret
        with StreamingEngine.connect(f"tcp://{SERVICE}:7101", request_timeout=WAIT_MAX_S) as engine:
            stored = engine.history(TOPIC, 10**6)
        for producer in self._producers:
            self.problems += producer.problems(stored)
        print(f"{len(stored)} records are stored", flush=True)

    def _expect_release(self, program: Program) -> None:
        kubectl(f"rollout status statefulset/aegis --timeout {WAIT_MAX_S}s")
        for pod in _pods():
            version = kubectl(f"exec {pod} -c node -- aegis --version")
            self._expect(f"{program.version} in {pod}", program.version in version, True)

    def _expect(self, what: str, found: object, wanted: object) -> None:
        if found != wanted:
            self.problems.append(f"{what}: {found} instead of {wanted}")


def _longest_pause(producer: NumberedProducer, since: float) -> float:
    times: dict[int, list[float]] = {}
    for delivery in producer.deliveries[:]:
        if delivery.at >= since and not delivery.error:
            times.setdefault(delivery.partition, [since]).append(delivery.at)
    return round(max(b - a for moments in times.values() for a, b in pairwise(moments)), 2)


def _prepare_namespace() -> None:
    kubectl("label namespace default pod-security.kubernetes.io/enforce=restricted")
    Path("values.json").write_text(json.dumps(VALUES))


def _helm(command: str, chart: Path = CHART) -> None:
    verb, _, options = command.partition(" ")
    run(f"helm {verb} aegis '{chart}' {options} --wait --timeout {WAIT_MAX_S}s")


def _aegis(command: str, given: str = "") -> str:
    return kubectl(f"exec -i aegis-1 -c node -- aegis {command}", given)


def _try_to_restore() -> bool:
    """Return False if another node has not started yet. Any other failure ends the run."""
    restore = "aegis backup restore /var/lib/aegis/backups --waiting-node"
    command = f"kubectl exec aegis-1 -c node -- {restore}"
    done = subprocess.run(command.split(), capture_output=True, text=True)
    if done.returncode and "All peers must be waiting" not in done.stderr:
        raise RuntimeError(f"The restore has failed: {done.stderr}")
    return done.returncode == 0


def _get(what: str) -> Any:
    return json.loads(kubectl(f"get {what} -o json"))


def _volume(claim: str) -> str:
    """The directory on the machine that holds a claim's files."""
    volume = _get(f"pv {_get(f'pvc {claim}')['spec']['volumeName']}")
    return str(volume["spec"]["local"]["path"])


def _pods() -> dict[str, str]:
    """The uid of each node's pod, by its name."""
    return {
        pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in _get(f"pods {NODES}")["items"]
    }


def _await_pods(count: int) -> None:
    until("the pods", lambda: len(_pods()) == count)
    kubectl(f"wait --for condition=Ready pods {NODES} --timeout {WAIT_MAX_S}s")


def _are_preferred_leaders() -> bool:
    topics = json.loads(_aegis("cluster status --json"))["topics"]
    (partitions,) = (topic["partitions"] for topic in topics if topic["name"] == TOPIC)
    return len({partition["leader"] for partition in partitions}) == 3


def _members() -> list[dict[str, Any]]:
    nodes = [node for node in json.loads(_aegis("node list --json")) if node["state"] != "removed"]
    return sorted(nodes, key=lambda node: node["name"])


def describe() -> None:
    """Print what helps to understand a failure."""
    for command in ("get pods,pvc -o wide", "logs -l app.kubernetes.io/instance=aegis --tail 30"):
        subprocess.run(["kubectl", *command.split()])
