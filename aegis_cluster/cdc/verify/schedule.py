"""Lets a connector verify its feed regularly, and shows the result in its state and warnings.

The last result is a message of the control topic. So a connector that takes over knows it, and
keeps to the interval."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.control_topic import newest, store
from aegis_cluster.cdc.verify import report
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster.cdc.connector import Connector
    from aegis_cluster.cdc.verify.report import VerifyReport
    from aegis_cluster.engine import StreamingEngine

KIND: Final = "verified"
POLL_INTERVAL_S: Final = 0.2
UNKNOWN_S: Final = 3_600.0
"""The longest interval after a verification that could not compare everything."""
TABLES_SHOWN: Final = 5


async def verify_regularly(
    engine: StreamingEngine,
    feed: str,
    connector: Connector,
    verify: Callable[[], Awaitable[VerifyReport]],
    every_s: float,
) -> None:
    """Verify whenever it is time and the connector runs, until cancelled."""
    state = connector.state
    is_known = False
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        if state.role != "running":
            is_known = False  # another connector may verify meanwhile
            continue
        with contextlib.suppress(AegisError):  # the cluster is away; the next turn retries
            if not is_known and not engine.is_exclusive:
                message = (await newest(engine, KIND, feed)).get(feed)
                _show(connector, state.verified if message is None else message.payload)
            is_known = True
            if state.verified is None or _is_due(state.verified, every_s):
                summary = await _summary(verify)
                _show(connector, summary)
                if not engine.is_exclusive:
                    await store(engine, KIND, feed, summary)


def _is_due(last: dict[str, Any], every_s: float) -> bool:
    interval_s = min(every_s, UNKNOWN_S) if last["verdict"] == report.UNKNOWN else every_s
    return bool(abs(time.time() - last["time_ms"] / 1000) >= interval_s)  # a clock may be set back


async def _summary(verify: Callable[[], Awaitable[VerifyReport]]) -> dict[str, Any]:
    try:
        result = await verify()
        verdict = result.verdict
        wrong = result.wrong
        tables = [table for table in result.tables if table.verdict == verdict]
        reason = next((table.reason for table in tables if table.reason), None)
    except Exception as error:  # noqa: BLE001 - it becomes a warning, and the capture goes on
        verdict = report.UNKNOWN
        wrong = 0
        tables = []
        reason = str(error)
    names = [] if verdict == report.EQUAL else [*dict.fromkeys(table.table for table in tables)]
    return {
        "verdict": verdict, "wrong": wrong, "tables": names[:TABLES_SHOWN], "reason": reason,
        "time_ms": time.time_ns() // 1_000_000,
    }  # fmt: skip


def _show(connector: Connector, summary: dict[str, Any] | None) -> None:
    connector.state.verified = summary
    if summary is None or summary["verdict"] == report.EQUAL:
        connector.warn(KIND, None)
        return
    rows = f"{summary['wrong']:,} of the rows of {', '.join(summary['tables'])}"
    warning = {
        report.DIFFERS: f"found differences in {rows}; run `aegis cdc verify --repair`.",
        report.REPAIRED: f"has repaired {rows}.",
    }.get(summary["verdict"], "could not compare everything.")
    connector.warn(KIND, f"The last verification {warning} {summary['reason'] or ''}".strip())
