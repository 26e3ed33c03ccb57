"""The rendered chart is consistent, secured, and gives its nodes settings that they accept."""

from __future__ import annotations

import base64
import json
import os
import re
import runpy
import subprocess
from functools import cache
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from aegis_cluster import versions
from aegis_cluster.node_config import own_node_config
from tests.monitoring.test_alerts import CASES
from tests.needs import HELM, PROMTOOL, needs_helm

ROOT = Path(__file__).parents[2]
CHART = ROOT / "nodes" / "chart"
ALL = (
    "replicas=5,dashboard.enabled=true,kafka.external.enabled=true,kafka.external.host=10.9.0.1,"
    "prometheus.rules=true,prometheus.podMonitor=true,backup.enabled=true,backup.place=s3://b/p,"
    "spread.readZoneFromNode=true,spread.zones=required"
)
BALANCED = (
    "kafka.external.enabled=true,kafka.external.type=LoadBalancer,kafka.external.host=k{n}.org"
)
LEAST = "replicas=1,kafka.enabled=false,existingSecret=own,spread.zones=none,spread.machines=none"

pytestmark = needs_helm


def helm(*arguments):
    variables = os.environ | {"KUBECONFIG": os.devnull}
    return subprocess.run([HELM, *arguments], capture_output=True, text=True, env=variables)


@cache
def rendered(values="", *options, release="shop"):
    # Making keys takes most of the time.
    values = values if "tls." in values else f"tls.existingSecret=own,{values}"
    done = helm("template", release, CHART, "--namespace", "team", "--set", values, *options)
    assert done.returncode == 0, done.stderr
    return [found for found in yaml.safe_load_all(done.stdout) if found]


def of_kind(objects, *kinds):
    return [found for found in objects if found["kind"] in kinds]


def pods_in(objects):
    for found in of_kind(objects, "StatefulSet", "Deployment", "Job", "CronJob", "Pod"):
        spec = found["spec"].get("jobTemplate", found)["spec"]
        yield found["kind"], spec.get("template", found)


def node_of(objects, number, tmp_path):
    """Start a pod's command with a stand-in for `aegis`, and read the settings that it gets."""
    (nodes,) = of_kind(objects, "StatefulSet")
    (container,) = nodes["spec"]["template"]["spec"]["containers"]
    variables = {"POD_NAME": f"{nodes['metadata']['name']}-{number}", "POD_ZONE": "eu-1a"}

    def expanded(text):
        return re.sub(
            r"\$\$|\$\((\w+)\)", lambda match: variables[match[1]] if match[1] else "$", text
        )

    for variable in container["env"]:
        if "value" in variable:
            assert variable["name"] not in variables
            variables[variable["name"]] = expanded(variable["value"])
    (tmp_path / "aegis").write_text("#!/bin/sh\nexec env\n")
    (tmp_path / "aegis").chmod(0o755)
    (tmp_path / "secret").write_text("s" * 40)
    variables |= {"PATH": f"{tmp_path}:{os.defpath}", "AEGIS_SECRET_FILE": f"{tmp_path}/secret"}
    lines = subprocess.check_output(map(expanded, container["command"]), env=variables, text=True)
    return own_node_config(None, dict(line.split("=", 1) for line in lines.splitlines()))


def test_the_chart_is_well_formed_and_has_the_version_of_the_program():
    done = helm("lint", "--strict", CHART, "--set", f"tls.existingSecret=own,{ALL}")
    assert done.returncode == 0, done.stdout
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == versions.PROGRAM
    assert f"aegis-cluster:{versions.PROGRAM}\n" in (CHART / "examples/worker.yaml").read_text()


@pytest.mark.parametrize("values", ["", ALL, BALANCED, LEAST])
def test_a_node_accepts_its_settings_and_guards_its_listeners(values, tmp_path):
    objects = rendered(values)
    node = node_of(objects, 0, tmp_path)
    assert (node.name, node.rack, node.log_format) == ("shop-aegis-0", "eu-1a", "json")
    assert node.address == node.peers[0]
    assert node.host == "shop-aegis-0.shop-aegis-nodes.team.svc.cluster.local"
    assert node.has_keys
    assert not node.insecure  # without which it accepts no listener that lacks TLS or a login
    pod = dict(pods_in(objects))["StatefulSet"]
    (container,) = pod["spec"]["containers"]
    ports = {port["containerPort"] for port in container["ports"]}
    assert ports == {node.base_port + 1, *(at.port for _, at in node.gateway_addresses)}
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        asked = container[probe]["httpGet"]
        assert asked["scheme"] == ("HTTPS" if node.tls.certificate else "HTTP")
        assert asked["path"] == ("/ready?exclude=disk" if probe == "readinessProbe" else "/health")


@pytest.mark.parametrize(
    ("values", "is_open"),
    [("", False), ("prometheus.podMonitor=true", True), ("prometheus.rules=true", True)],
)
def test_metrics_name_topics_without_a_login_only_for_prometheus(values, is_open, tmp_path):
    assert list(node_of(rendered(values), 0, tmp_path).without_login) == ["http_metrics"] * is_open


def test_each_node_gets_the_remote_storage_with_its_credentials(tmp_path):
    objects = rendered("remoteStorage.place=s3://bucket/shop,remoteStorage.envSecret=aws")
    assert node_of(objects, 2, tmp_path).remote_storage == "s3://bucket/shop"
    (container,) = dict(pods_in(objects))["StatefulSet"]["spec"]["containers"]
    assert container["envFrom"] == [{"secretRef": {"name": "aws"}}]
    assert not node_of(rendered(), 2, tmp_path).remote_storage


def test_each_pod_advertises_its_own_service(tmp_path):
    (service,) = [
        manifest
        for manifest in rendered(ALL)
        if manifest["metadata"]["name"] == "shop-aegis-outside-4"
    ]
    assert service["spec"]["selector"]["statefulset.kubernetes.io/pod-name"] == "shop-aegis-4"
    reported = node_of(rendered(ALL), 4, tmp_path).advertised_listeners["outside"]
    assert reported == ("10.9.0.1", service["spec"]["ports"][0]["nodePort"])
    assert node_of(rendered(BALANCED), 2, tmp_path).advertised_listeners["outside"] == (
        "k2.org",
        9094,
    )


def test_settings_keep_their_types(tmp_path):
    settings = {"page_cache": 33554432, "kafka_create_topics": False, "shards": 2, "rack": None}
    settings["http_trusted_proxies"] = ["10.0.0.0/8", "127.0.0.1/32"]
    settings["kafka_listeners"] = [
        {"name": name, "address": f"0.0.0.0:{port}", "advertised": f"example.org:{port}"}
        for name, port in (("a", 9095), ("b", 9096))
    ]
    node = node_of(rendered("", "--set-json", f"settings={json.dumps(settings)}"), 0, tmp_path)
    assert (node.page_cache_bytes, node.kafka_create_topics, node.shards) == (33554432, False, 2)
    assert node.http_trusted_proxies == ("10.0.0.0/8", "127.0.0.1/32")
    assert [listener.name for listener in node.kafka_listeners] == ["a", "b"]


def test_every_pod_is_restricted_and_only_nodes_count_as_nodes():
    objects = [*rendered(ALL), *yaml.safe_load_all((CHART / "examples/worker.yaml").read_text())]
    (budget,) = of_kind(objects, "PodDisruptionBudget")
    assert budget["spec"]["maxUnavailable"] == 1
    selectors = [budget["spec"]["selector"]["matchLabels"]]
    selectors += [service["spec"]["selector"] for service in of_kind(objects, "Service")[:2]]
    pods = list(pods_in(objects))
    assert len(pods) == 6
    for kind, pod in pods:
        spec, labels = pod["spec"], pod["metadata"]["labels"]
        assert {its.items() <= labels.items() for its in selectors} == {kind == "StatefulSet"}
        assert spec["securityContext"]["runAsNonRoot"]
        for container in spec["containers"] + spec.get("initContainers", []):
            assert container["securityContext"]["readOnlyRootFilesystem"]
            assert container["resources"]["requests"]["cpu"]
            mounted = {mount["name"] for mount in container["volumeMounts"]}
            assert mounted <= {"data", *(volume["name"] for volume in spec["volumes"])}


def test_pods_start_together_find_each_other_and_spread():
    (nodes,) = of_kind(rendered(ALL), "StatefulSet")
    (headless,) = [
        manifest
        for manifest in rendered(ALL)
        if manifest["metadata"]["name"] == nodes["spec"]["serviceName"]
    ]
    assert nodes["spec"]["podManagementPolicy"] == "Parallel"
    assert headless["spec"]["publishNotReadyAddresses"]
    spread = nodes["spec"]["template"]["spec"]["topologySpreadConstraints"]
    assert {
        constraint["topologyKey"]: constraint["whenUnsatisfiable"] for constraint in spread
    } == {
        "topology.kubernetes.io/zone": "DoNotSchedule",
        "kubernetes.io/hostname": "ScheduleAnyway",
    }


def test_scaling_restarts_no_pod_and_no_version_is_where_nothing_may_change():
    three, five = (
        of_kind(rendered(setting), "StatefulSet")[0]["spec"] for setting in ("", "replicas=5")
    )
    assert three | {"replicas": 5} == five
    release = versions.name_of(versions.NEWEST)
    assert release not in json.dumps([three["selector"], three["volumeClaimTemplates"]])
    assert set(three["persistentVolumeClaimRetentionPolicy"].values()) == {"Retain"}


def test_only_an_installation_founds_a_cluster_and_it_waits_for_no_pod():
    def init_jobs(*arguments):
        return [
            job for job in of_kind(rendered(*arguments), "Job") if "init" in job["metadata"]["name"]
        ]

    (job,) = init_jobs("")
    assert "annotations" not in job["metadata"]
    assert init_jobs("", "--is-upgrade") == init_jobs("init=false") == []
    assert init_jobs("init=true", "--is-upgrade")


@pytest.mark.parametrize(("event", "said"), [("pre-install", "cluster init"), ("pre-rollback", "")])
def test_the_job_of_the_first_revision_does_nothing_after_a_rollback(event, said, tmp_path):
    pod, _ = (pod["spec"] for kind, pod in pods_in(rendered()) if kind == "Job")
    (container,) = pod["containers"]
    (hook,) = [
        found
        for found in of_kind(rendered(), "ConfigMap")
        if event in found["metadata"]["annotations"]["helm.sh/hook"]
    ]
    assert hook["metadata"]["name"] == container["envFrom"][0]["configMapRef"]["name"]
    (tmp_path / "aegis").write_text("#!/bin/sh\necho $1 $2\n")
    (tmp_path / "aegis").chmod(0o755)
    variables = hook["data"] | {"PATH": f"{tmp_path}:{os.defpath}"}
    assert subprocess.check_output(container["command"], env=variables, text=True).strip() == said


@pytest.mark.parametrize("release", ["x" * 53, "1.2", "true"])
def test_any_release_gives_valid_names(release):
    for found in rendered(ALL, release=release):
        if "Cluster" not in found["kind"]:
            assert re.fullmatch(r"[a-z]([a-z0-9-]{0,50}[a-z0-9])", found["metadata"]["name"])
        assert all(isinstance(label, str) for label in found["metadata"]["labels"].values())


def test_the_certificate_has_every_name_that_clients_use():
    objects = rendered(f"{BALANCED},tls.extraNames={{10.0.0.9}}")
    (secret,) = [
        manifest for manifest in objects if manifest["metadata"]["name"] == "shop-aegis-tls"
    ]
    certificate, authority = (
        x509.load_pem_x509_certificate(base64.b64decode(secret["data"][name]))
        for name in ("tls.crt", "ca.crt")
    )
    certificate.verify_directly_issued_by(authority)
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    wanted = {
        "*.shop-aegis-nodes.team.svc.cluster.local",
        "shop-aegis.team.svc",
        "k4.org",
        "10.0.0.9",
    }
    assert wanted <= {str(name.value) for name in names}


@pytest.mark.parametrize(
    ("damaged", "commands", "code"),
    [
        (0, "create verify prune", 0),
        (1, "create verify create--full verify prune", 0),
        (2, "create verify create--full verify", 3),
    ],
)
def test_a_backup_that_is_damaged_is_followed_by_a_full_one(damaged, commands, code, tmp_path):
    """damaged: the number of verifications that fail."""
    (job,) = of_kind(rendered("backup.enabled=true,backup.existingClaim=own"), "CronJob")
    spec = job["spec"]["jobTemplate"]["spec"]
    (tmp_path / "aegis").write_text(
        '#!/bin/sh\necho "$2${3%%/*}" >>said\n'
        f'[ "$2" != verify ] || [ "$(grep -c verify said)" -gt {damaged} ]\n'
    )
    (tmp_path / "aegis").chmod(0o755)
    command = spec["template"]["spec"]["containers"][0]["command"]
    done = subprocess.run(command, cwd=tmp_path, env={"PATH": f"{tmp_path}:{os.defpath}"})
    assert ((tmp_path / "said").read_text().split(), done.returncode) == (commands.split(), code)
    assert spec["podFailurePolicy"]["rules"][0]["onExitCodes"]["values"] == [3]


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ("replica=3", "replica"),
        ("image.tag=110", "want string"),
        ("replicas=0", "minimum"),
        ("secret=short", "pattern"),
        ("settings.peers=a", "the chart sets it"),
        ("kafka.external.enabled=true", "kafka.external.host is missing"),
        (BALANCED.replace("{n}", ""), "needs {n}"),
        ("backup.enabled=true", "backup.place or backup.existingClaim"),
        ("backup.enabled=true,backup.place=/tmp", "must be an object store"),
    ],
)
def test_wrong_values_are_refused(values, words):
    done = helm("template", CHART, "--set", f"tls.existingSecret=own,{values}")
    assert done.returncode
    assert words in done.stderr


def test_each_rule_of_the_manual_fires_for_this_release_and_no_other(tmp_path):
    def of_pod(pod, series):
        pod_labels = f'namespace="team",pod="{pod}"'
        return {
            name.replace("{", f"{{{pod_labels},")
            if "{" in name
            else f"{name}{{{pod_labels}}}": values.strip()
            for name, values in series.items()
        }

    def case(of_this_pod, other, *alerts, at="30m"):
        series = of_pod("shop-aegis-0", of_this_pod) | of_pod("other-aegis-0", other)
        firing = 'count by (alertname) (ALERTS{alertstate="firing",aegis_cluster="shop-aegis"})'
        samples = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts]
        return {
            "interval": "1m",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [{"expr": firing, "eval_time": at, "exp_samples": samples}],
        }

    (rules,) = of_kind(rendered(f"{ALL},backup.maxAgeHours=1"), "PrometheusRule")
    problems = {name: values for series in CASES.values() for name, values in series.items()}
    late = {
        "kafka_brokers": "4x60",
        "aegis_nodes": "4x60",
        "aegis_last_backup_age_seconds": "4000x60",
    }
    tests = [
        case(problems, {}, *CASES.keys() - {"AegisUnreachable"}),
        case({}, problems, "AegisUnreachable", "AegisBackupMissing", at="61m"),
        case(late, {}, "AegisNodeDown", "AegisBackupOld"),
    ]
    (tmp_path / "rules.yaml").write_text(json.dumps(rules["spec"]))
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": tests}))
    subprocess.run([PROMTOOL, "test", "rules", tmp_path / "test.yaml"], check=True)


def test_alerts_name_the_pod_and_not_the_number_of_its_node(tmp_path):
    pod_labels = 'namespace="team",pod="shop-aegis-0",instance="10.0.0.7:9100"'
    series = {
        f'aegis_disk_nearly_full{{{pod_labels},node="1"}}': "0x20",
        f'aegis_disk_nearly_full{{{pod_labels},node="2"}}': "1x20",
        f'kafka_broker_info{{{pod_labels},id="1",address="shop-aegis-0:7100"}}': "1x20",
        f'kafka_broker_info{{{pod_labels},id="2",address="shop-aegis-1:7100"}}': "1x20",
    }
    labels = {"severity": "warning", "namespace": "team", "aegis_cluster": "shop-aegis"}
    alert = {
        "exp_labels": labels | {"node": "2", "address": "shop-aegis-1:7100"},
        "exp_annotations": {
            "summary": "The disk of the node at shop-aegis-1:7100 is nearly full.",
            "description": "Run `aegis cluster status`.",
        },
    }
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "alert_rule_test": [
            {"alertname": "AegisDiskNearlyFull", "eval_time": "10m", "exp_alerts": [alert]}
        ],
    }
    (rules,) = of_kind(rendered(ALL), "PrometheusRule")
    (tmp_path / "rules.yaml").write_text(json.dumps(rules["spec"]))
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": [case]}))
    subprocess.run([PROMTOOL, "test", "rules", tmp_path / "test.yaml"], check=True)


def shrunk(running, states, refused=""):
    """Return what the hook does on the way to two pods, and whether it succeeds."""
    done = []

    def kubernetes(method, _group, path):
        if method == "GET":
            return {"spec": {"replicas": running}}
        return done.append(f"delete {path.rpartition('/')[2]}")

    def aegis(_node, command, *arguments):
        if command == "list":
            return json.dumps([{"name": name, "state": state} for name, state in states.items()])
        if arguments == (refused,):
            raise subprocess.CalledProcessError(1, "aegis")
        return done.append(" ".join(arguments))

    shrink = runpy.run_path(str(CHART / "scripts/shrink.py"))["shrink"]
    shrink.__globals__.update(kubernetes=kubernetes, aegis=aegis)
    try:
        shrink("a", 2)
    except subprocess.CalledProcessError:
        return done, False
    return done, True


def test_a_volume_is_deleted_only_after_its_node_has_left():
    states = {"a-1": "active", "a-2": "active", "a-3": "active"}
    waits, deletions = ["a-2 --wait", "a-3 --wait"], ["delete data-a-2", "delete data-a-3"]
    assert shrunk(5, states) == (["a-2", "a-3", *waits, *deletions], True)
    assert shrunk(4, states, refused="a-3") == (["a-2", "a-2 --cancel"], False)
    assert shrunk(3, {"a-2": "removed"}) == (["delete data-a-2"], True)
    assert shrunk(2, None) == ([], True)


def test_switches_for_argo_cd_and_openshift():
    values = "existingSecret=own,init=false,generateSecrets=false,decommissionOnScaleDown=false"
    objects = rendered(
        f"{values},serviceAccount.annotations.role=backups,podSecurityContext.runAsUser="
    )
    assert of_kind(objects, "Job", "Secret", "Role") == []
    (account,) = of_kind(objects, "ServiceAccount")
    assert account["metadata"]["annotations"] == {"role": "backups"}
    for _, pod in pods_in(objects):
        assert {"runAsUser", "runAsGroup"} & pod["spec"]["securityContext"].keys() == {"runAsGroup"}
    assert "set existingSecret" in helm("template", CHART, "--set", "generateSecrets=false").stderr


def test_the_account_of_a_hook_exists_before_the_hook_runs():
    objects = rendered("decommissionOnScaleDown=true")

    def hook_of(found):
        annotations = found["metadata"].get("annotations", {})
        return annotations.get("helm.sh/hook", ""), int(annotations.get("helm.sh/hook-weight", 0))

    (job,) = [job for job in of_kind(objects, "Job") if "pre-upgrade" in hook_of(job)[0]]
    name = job["spec"]["template"]["spec"]["serviceAccountName"]
    needed = {
        found["kind"]: hook_of(found) for found in objects if found["metadata"]["name"] == name
    }
    earlier = hook_of(job)[0], hook_of(job)[1] - 1
    assert needed == dict.fromkeys(["ServiceAccount", "Role", "RoleBinding"], earlier)
