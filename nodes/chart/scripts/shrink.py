"""Decommissions the nodes whose pods an upgrade is about to remove, and deletes their volumes.

Arguments: the StatefulSet's name, and the number of pods that stay. If it fails, Helm changes
nothing. An upgrade that removes no pod does not need the cluster, since it may be its repair.
"""

import json
import os
import ssl
import subprocess
import sys
from http.client import HTTPSConnection
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")


def kubernetes(method: str, group: str, path: str) -> dict | None:
    """Return an object of this namespace; None if there is none."""
    context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
    server = HTTPSConnection(host, int(port), context=context, timeout=60)
    url = f"/{group}/namespaces/{(ACCOUNT / 'namespace').read_text()}/{path}"
    server.request(
        method, url, headers={"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}"}
    )
    answer = server.getresponse()
    if answer.status == 404:
        return None
    if answer.status >= 300:
        sys.exit(f"Kubernetes refused {method} {url}: {answer.read().decode()}")
    return json.load(answer)


def aegis(*arguments: str) -> str:
    return subprocess.run(
        ["aegis", *arguments], check=True, stdout=subprocess.PIPE, text=True
    ).stdout


def decommission(names: list[str]) -> None:
    """Let all leave, or none. They begin together, so that no replica moves twice."""
    begun = []
    try:
        for name in names:
            aegis("node", "decommission", name)
            begun.append(name)
    except subprocess.CalledProcessError:
        for name in begun:
            aegis("node", "decommission", name, "--cancel")
        raise
    for name in names:
        aegis("node", "decommission", name, "--wait")


def shrink(name: str, replicas: int) -> None:
    running = kubernetes("GET", "apis/apps/v1", f"statefulsets/{name}")
    pods = [f"{name}-{n}" for n in range(replicas, running["spec"]["replicas"] if running else 0)]
    if not pods:
        return
    nodes = [node for node in json.loads(aegis("node", "list", "--json")) if node["name"] in pods]
    decommission([node["name"] for node in nodes if node["state"] != "removed"])
    # A decommissioned volume would keep the next pod of its name from starting.
    for pod in sorted({node["name"] for node in nodes}):
        kubernetes("DELETE", "api/v1", f"persistentvolumeclaims/data-{pod}")
        sys.stdout.write(f"{pod} is decommissioned, and its volume goes with its pod.\n")


if __name__ == "__main__":
    try:
        shrink(sys.argv[1], int(sys.argv[2]))
    except subprocess.CalledProcessError as error:
        sys.exit(f"`{' '.join(error.cmd)}` has failed, so no pod is removed.")
