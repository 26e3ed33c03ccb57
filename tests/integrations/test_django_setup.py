"""The processes of `manage.py aegis_worker` have all that a management command has."""

import subprocess
import sys

import pytest

from aegis_cluster import sync
from tests.cluster_directory import ENVIRONMENT
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NOTE = "import shop; shop.seen.append({!r})\n"
PROJECT = {
    "manage.py": f"""
from django.conf import settings
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    {NOTE.format("manage.py")}
    apps = ["shop", "for_celery", "aegis_cluster.integrations.django"]
    settings.configure(ROOT_URLCONF="shop.urls", INSTALLED_APPS=apps)
    execute_from_command_line()
    open("ended", "a").write("once")
""",
    "shop/__init__.py": "seen = []",
    "shop/urls.py": NOTE.format("urls") + "urlpatterns = []",
    "shop/tasks.py": NOTE.format("tasks"),
    "shop/jobs.py": """
import pathlib, shop
from aegis_cluster import Worker
jobs = Worker("jobs", "workers", lambda job: pathlib.Path("seen").write_text(" ".join(shop.seen)))
""",
    "for_celery/__init__.py": "",
    "for_celery/tasks.py": "import a_missing_library",
}


def test_a_task_sees_manage_py_the_urlconf_and_the_tasks_of_each_app(tmp_path):
    for name, text in PROJECT.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    with sync.StreamingEngine.open(tmp_path / "data") as engine:
        engine.create_topic("jobs")
        engine.publish("jobs", 1)
    words = sys.executable, "manage.py", "aegis_worker", "shop.jobs:jobs", "--bootstrap", "./data"
    seen = tmp_path / "seen"
    with subprocess.Popen(words, cwd=tmp_path, env=ENVIRONMENT, stderr=subprocess.PIPE) as worker:
        try:
            wait_until(lambda: worker.poll() or (seen.exists() and seen.read_text()), "it has run")
        finally:
            worker.terminate()
        said = worker.communicate(timeout=WAIT_MAX_S)[1].decode()
    assert "for_celery.tasks cannot be imported" in said
    assert (seen.read_text(), (tmp_path / "ended").read_text()) == ("manage.py urls tasks", "once")
