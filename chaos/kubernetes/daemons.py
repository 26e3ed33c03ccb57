"""Starts Kubernetes with one machine, within `isolation`. It ends with these namespaces."""

from __future__ import annotations

import json
import os
import platform
import secrets
import shlex
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from chaos.kubernetes import images
from chaos.kubernetes.isolation import ADDRESS, HOST, run

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from chaos.rolling.programs import Program

PROGRAMS: Final = Path(sys.prefix, "kubernetes", "bin")
HELM: Final = Path(sys.prefix, "helm", "bin", "helm")
DEBIAN: Final = Path(sys.prefix, "containerd")
ZONE: Final = "zone-a"
WAIT_MAX_S: Final = 600
_VOLUMES: Final = 16
_SOCKET: Final = "/run/containerd/containerd.sock"

_CONTAINERD: Final = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
cni = {{bin_dir = "{debian}/usr/lib/cni", conf_dir = "{scratch}/cni"}}
"""
_COREDNS: Final = """
.:53 {{
    bind {address}
    kubernetes cluster.local {{
        kubeconfig {scratch}/kubeconfig own
        ttl 30
    }}
    cache 30
}}
"""
_NETWORK: Final = {
    "type": "bridge",
    "bridge": "cni0",
    "isGateway": True,
    "hairpinMode": True,
    "ipam": {"type": "host-local", "subnet": "10.244.0.0/16", "routes": [{"dst": "0.0.0.0/0"}]},
}
_KUBELET: Final = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": f"unix://{_SOCKET}",
    "cgroupDriver": "cgroupfs",
    "oomScoreAdj": 0,
    "failSwapOn": False,
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    "evictionHard": dict.fromkeys(
        ("memory.available", "nodefs.available", "imagefs.available"), "0%"
    ),
    "imageGCHighThresholdPercent": 100,
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
}


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_MAX_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"After {WAIT_MAX_S} s, still waiting for {what}.")
        time.sleep(1)


def succeeds(command: str) -> bool:
    return subprocess.run(shlex.split(command), capture_output=True).returncode == 0


def kubectl(arguments: str, given: str = "") -> str:
    command = ["kubectl", *shlex.split(arguments)]
    return subprocess.run(
        command, check=True, input=given, stdout=subprocess.PIPE, text=True
    ).stdout


def apply(*objects: dict[str, Any]) -> None:
    kubectl("apply -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def start(scratch: Path, programs: Iterable[Program]) -> None:
    """Return when pods can run these programs.

    `kubectl` and `helm` then work in this process's environment.
    """
    os.chdir(scratch)
    _write_programs(scratch / "bin")
    path = os.pathsep.join(map(str, (scratch / "bin", PROGRAMS, HELM.parent, os.environ["PATH"])))
    variables = {"PATH": path, "HOME": str(scratch), "KUBECONFIG": str(scratch / "kubeconfig")}
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ.update(variables)
    _write_credentials(scratch)
    _write_settings(scratch)
    _daemon("containerd --config containerd.toml")
    _daemon("etcd --data-dir etcd --heartbeat-interval 500 --election-timeout 5000")
    _daemon(
        f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {ADDRESS}"
        " --tls-cert-file tls.crt --tls-private-key-file tls.key --token-auth-file tokens"
        " --service-account-key-file accounts.key --service-account-signing-key-file accounts.key"
        " --service-account-issuer https://kubernetes.default.svc --authorization-mode RBAC"
        " --service-cluster-ip-range 10.96.0.0/16"
    )
    nodes = [images.node_image(scratch, program) for program in programs]
    for archive in (images.pause_image(scratch), *nodes):
        until("containerd", lambda: succeeds("ctr version"))
        run(f"ctr -n k8s.io images import '{archive}'")
        archive.unlink()
    until("the API server", lambda: succeeds("kubectl get --raw /readyz"))
    _daemon(
        "kube-controller-manager --kubeconfig kubeconfig --leader-elect=false"
        " --root-ca-file tls.crt --service-account-private-key-file accounts.key"
        " --controllers *,-node-lifecycle-controller --flex-volume-plugin-dir volume-plugins"
    )
    _daemon("kube-scheduler --kubeconfig kubeconfig --leader-elect=false")
    _daemon(
        f"kubelet --kubeconfig kubeconfig --config kubelet.json --node-ip {ADDRESS}"
        f" --node-labels topology.kubernetes.io/zone={ZONE}"
    )
    until("the machine", lambda: succeeds(f"kubectl wait --for=condition=Ready node/{HOST}"))
    _daemon(
        "kube-proxy --kubeconfig kubeconfig --proxy-mode iptables --conntrack-max-per-core 0"
        " --oom-score-adj 0 --cluster-cidr 10.244.0.0/16"
    )
    _daemon("coredns -conf Corefile")
    kubectl(f"taint node {HOST} node.kubernetes.io/not-ready-")
    until("the first account", lambda: succeeds("kubectl get serviceaccount default"))
    _add_volumes(scratch)


def _daemon(command: str) -> None:
    words = command.split()
    with open(f"{words[0]}.log", "wb") as log:
        subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def _write_programs(folder: Path) -> None:
    """Debian's programs are not installed, so each is told where its libraries are."""
    libraries = f"{DEBIAN}/usr/lib/{platform.machine()}-linux-gnu"
    programs = {
        name: f"usr/bin/{name}" for name in ("containerd", "containerd-shim-runc-v2", "ctr")
    }
    programs["runc"] = "usr/sbin/runc"
    for name in ("iptables", "ip6tables"):
        for ending in ("", "-save", "-restore"):
            programs[name + ending] = f"usr/sbin/{name}-nft{ending}"
    folder.mkdir()
    for name, path in programs.items():
        variables = f"LD_LIBRARY_PATH='{libraries}' XTABLES_LIBDIR='{libraries}/xtables'"
        (folder / name).write_text(f"#!/bin/sh\n{variables} exec '{DEBIAN}/{path}' \"$@\"\n")
        (folder / name).chmod(0o755)


def _write_credentials(scratch: Path) -> None:
    succeeds(
        "openssl req -x509 -newkey rsa:2048 -nodes -days 2 -keyout tls.key -out tls.crt -subj"
        f" /CN=kubernetes -addext subjectAltName=IP:{ADDRESS},IP:10.96.0.1"
    )
    run("openssl genrsa -out accounts.key 2048")
    token = secrets.token_hex()
    Path("tokens").write_text(f"{token},admin,admin,system:masters\n")
    server = {"server": f"https://{ADDRESS}:6443", "certificate-authority": f"{scratch}/tls.crt"}
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "own", "cluster": server}],
        "users": [{"name": "own", "user": {"token": token}}],
        "contexts": [{"name": "own", "context": {"cluster": "own", "user": "own"}}],
        "current-context": "own",
    }
    Path("kubeconfig").write_text(json.dumps(kubeconfig))
    Path("kubeconfig").chmod(0o600)


def _write_settings(scratch: Path) -> None:
    containerd = _CONTAINERD.format(pause=images.PAUSE, debian=DEBIAN, scratch=scratch)
    Path("containerd.toml").write_text(containerd)
    Path("Corefile").write_text(_COREDNS.format(address=ADDRESS, scratch=scratch))
    Path("kubelet.json").write_text(json.dumps(_KUBELET))
    Path("cni").mkdir()
    network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [_NETWORK]}
    Path("cni/pods.conflist").write_text(json.dumps(network))


def _add_volumes(scratch: Path) -> None:
    """Each volume is bound once, so a new claim always gets an empty one."""
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    objects: list[dict[str, Any]] = [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": default},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
    ]
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [HOST]}
    for number in range(_VOLUMES):
        (folder := scratch / f"volumes/{number}").mkdir(parents=True)
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "20Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        }
        name = {"name": f"volume-{number}"}
        objects.append(
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": name, "spec": spec}
        )
    apply(*objects)
