"""A Celery application, with the settings of the manual."""

import os
import time
from pathlib import Path

from celery import Celery

app = Celery("shop")
app.conf.broker_transport = "aegis_cluster.integrations.celery:Transport"
app.conf.broker_url = app.conf.result_backend = "aegis://"
app.conf.task_acks_late = app.conf.task_reject_on_worker_lost = True
app.conf.broker_transport_options = {"ack_timeout": "10s"}
app.conf.worker_lost_wait = 0.1


@app.task
def add(first, other):
    return first + other


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def gated(gate, number):
    """Notes its start, and runs until the file `gate` exists."""
    Path(f"{gate}.{number}.{os.getpid()}").touch()
    while not Path(gate).exists():
        time.sleep(0.02)
    return number


@app.task(bind=True, max_retries=2)
def stubborn(self):
    raise self.retry(exc=KeyError("no"), countdown=0.05)


@app.task
def text(size):
    return "x" * size
