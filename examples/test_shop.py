"""Tests the shop without a server and without waiting: `pytest test_shop.py`.

The fixture `aegis` sets the address that the shop's `connect()` finds. FastAPI's test client needs
`httpx2`, or `httpx` in older versions.
"""

import pytest
from fastapi.testclient import TestClient
from shop import app, jobs

from aegis_cluster.testing import Sandbox

CART = {"email": "ann@example.org", "total": "9.90"}


def test_only_an_unpaid_order_gets_a_reminder_after_30_days(
    aegis: Sandbox, capsys: pytest.CaptureFixture[str]
) -> None:
    def mails_within(time: str) -> list[str]:
        aegis.advance(time, jobs, allow_failures=True)  # the mail server fails twice
        return sorted(capsys.readouterr().out.splitlines())

    with TestClient(app) as client:
        for path in ("1", "2", "2/payment"):
            client.put(f"/orders/{path}", json=CART).raise_for_status()

    assert mails_within("29d") == [
        "thanks for order-1 to ann@example.org, try 3",
        "thanks for order-2 to ann@example.org, try 3",
    ]
    assert mails_within("1d") == ["reminder for order-1 to ann@example.org, try 1"]
