"""The list of tasks in the admin. It runs in a process of its own."""

import io
import re
import unittest

import django
from django.conf import settings
from django.core.management import call_command

CONTRIB = ["admin", "auth", "contenttypes", "sessions", "messages"]
settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["testserver"],
    ROOT_URLCONF=__name__,
    STATIC_URL="/static/",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
    INSTALLED_APPS=[
        *(f"django.contrib.{app}" for app in CONTRIB),
        "aegis_cluster.integrations.django",
    ],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    TEMPLATES=[
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {
                "context_processors": [
                    "django.template.context_processors.request",
                    "django.contrib.auth.context_processors.auth",
                    "django.contrib.messages.context_processors.messages",
                ]
            },
        }
    ],
    TASKS={
        "default": {
            "BACKEND": "aegis_cluster.integrations.django.TaskBackend",
            "OPTIONS": {"max_deliveries": 1},
        }
    },
)
django.setup()

# ruff: noqa: E402 - these need the settings
from django.contrib import admin
from django.contrib.auth.models import Permission, User
from django.tasks import task
from django.test import Client
from django.urls import path

from aegis_cluster.integrations.django import workers
from aegis_cluster.testing import Sandbox

urlpatterns = [path("admin/", admin.site.urls)]
LIST = "/admin/aegis_cluster/task/"


@task
def shout(text):
    return text.upper()


class Admin(unittest.TestCase):
    def test_staff_with_the_permission_reads_tasks(self):
        for command in ("migrate",), ("check",), ("makemigrations", "--check"), ("dumpdata",):
            call_command(*command, stdout=io.StringIO())
        client, user = Client(), User.objects.create(username="ann", is_staff=True)
        assert client.get(LIST).status_code == 302
        client.force_login(user)
        assert (
            client.get(LIST).status_code == client.get(f"{LIST}tasks.default:x/").status_code == 403
        )
        user.user_permissions.add(Permission.objects.get(codename="view_task"))

        def page(url):
            response = client.get(url)
            assert response.status_code == 200, url
            return response.content.decode()

        def links(url):
            return re.findall(f'href="({LIST}tasks[^"]+)"', page(url))

        assert LIST in page("/admin/")
        with Sandbox() as aegis:
            assert "No tasks" in page(LIST)
            shout.enqueue("<b>")
            aegis.run_until_idle(workers())
            for number in range(50):
                shout.enqueue(str(number))
            aegis.advance(1)
            assert len(links(LIST)) == 50
            (older,) = re.findall(r'href="(\?before=[^"]+)"', page(LIST))
            (done,) = links(LIST + older)
            assert links(f"{LIST}?state=succeeded") == [done]
            assert "&lt;B&gt;" in page(done)
            for wrong in "?topic=secrets", "?state=x", "secrets:1/", "tasks.default:x/", "add/":
                assert client.get(LIST + wrong).status_code == 404, wrong
