"""A new process sends its first task with few imports, which are most of what that costs."""

import json
import subprocess
import sys

import pytest

from aegis_cluster.sync import StreamingEngine
from tests.integrations.celery.test_real import shop as shop  # a fixture

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

SENDER = """
import json, sys
from celery import Celery
app = Celery(broker="aegis://", backend="aegis://")
app.conf.broker_transport = "aegis_cluster.integrations.celery:Transport"
app.amqp, app.tasks
before = set(sys.modules)
app.send_task("work", ["first"])
print(json.dumps(sorted(set(sys.modules) - before)))
app.send_task("work", ["second"])
"""
OURS = {
    "": "basics client config errors host ids integrations limits network security versions wire",
    "client": "connection location",
    "integrations.celery": """
        address backend channel envelope first_task ranking retries transport wakeup worker_setup
    """,
    "security": "acl handshakes key_owner",
    "security.acl": "model",
    "wire.messages": "base quotas records",
}
"""By package, all of its modules that are imported."""
OURS_MAX = 100
LIBRARIES = {"celery", "cramjam", "google_crc32c", "kombu", "msgspec", "typing_extensions", "zmq"}


def test_the_first_task_needs_no_engine(shop):
    shop.start_cluster(has_keys=False)
    command = [sys.executable, "-c", SENDER]
    subprocess.check_output(command, env=shop.variables)  # it creates the queue
    loaded = json.loads(subprocess.check_output(command, env=shop.variables))

    ours = [name for name in loaded if name.startswith("aegis_cluster.")]
    for package, allowed in OURS.items():
        prefix = f"aegis_cluster.{package}.".replace("..", ".")
        found = {
            name.removeprefix(prefix).split(".")[0] for name in ours if name.startswith(prefix)
        }
        assert found == set(allowed.split()), package
    assert len(ours) <= OURS_MAX
    packages = {name.split(".")[0] for name in loaded if not name.startswith("_")}
    assert packages - sys.stdlib_module_names - {"cython_runtime"} <= {"aegis_cluster", *LIBRARIES}

    with StreamingEngine.connect() as engine:
        stored = engine.history("celery.celery", 10)
    assert [json.loads(message.payload)[0] for message in stored] == [["first"], ["second"]] * 2
    assert {(*message.headers, type(message.headers["kombu"])) for message in stored} == {
        ("kombu", str)
    }
