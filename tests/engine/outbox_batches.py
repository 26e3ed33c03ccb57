"""Delays the batches that simulated nodes ship from one log to another."""

import asyncio

from aegis_cluster.broker.delayed.arrivals import BatchForwarder
from aegis_cluster.errors import Unavailable


def hold_outbox_batches(monkeypatch, seconds, *, from_outbox=True):
    """Let the outbox batches of tasks to `__later+` fail for a while, or else those from there."""
    now = asyncio.get_running_loop().time
    until = now() + seconds
    send = BatchForwarder.send

    def send_unless_held(self, ship, batch, done):
        if bool(ship.target) == from_outbox and now() < until:
            done(Unavailable("The test holds this batch."))
        else:
            send(self, ship, batch, done)

    monkeypatch.setattr(BatchForwarder, "send", send_unless_held)
