"""Writes a node's file with the zone of its machine as `rack`. Arguments: the machine, the file."""

import json
import os
import ssl
import sys
from http.client import HTTPSConnection
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")

machine, file = sys.argv[1:]
context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
server = HTTPSConnection(host, int(port), context=context, timeout=60)
token = (ACCOUNT / "token").read_text()
server.request("GET", f"/api/v1/nodes/{machine}", headers={"Authorization": f"Bearer {token}"})
answer = server.getresponse()
if answer.status != 200:
    sys.exit(f"Kubernetes does not describe {machine}: {answer.read().decode()}")
zone = json.load(answer)["metadata"]["labels"].get("topology.kubernetes.io/zone")
if not zone:
    sys.exit(f"{machine} has no zone. Label it, or turn `spread.readZoneFromNode` off.")
Path(file).write_text(f"[node]\nrack = {json.dumps(zone)}\n")
