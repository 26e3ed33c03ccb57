"""Publishes a pandas DataFrame, and reads a topic into one.

    pip install pandas
    python with_pandas.py

Use it in notebooks and reports. When `publish_many` returns, all rows are on disk. If some are not,
it raises an error that lists them. `history_after` returns the messages that are stored now.
"""

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any

import pandas as pd

from aegis_cluster.sync import StreamingEngine


def plain(value: Any) -> Any:
    """A value as JSON has it: a missing one becomes None; times and decimals become text."""
    if isinstance(value, dict):
        return {name: plain(item) for name, item in value.items()}
    if pd.api.types.is_list_like(value):
        return [plain(item) for item in value]
    if pd.isna(value):
        return None
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta | Decimal):
        return str(value)
    return value.item() if hasattr(value, "item") else value  # numbers of numpy


def rows_of(frame: pd.DataFrame) -> list[dict[str, Any]]:
    """The rows, with all their digits; `to_json` would round them. An index with a name becomes a
    column."""
    if any(frame.index.names):
        frame = frame.reset_index(drop=set(frame.index.names) <= set(frame.columns))
    return plain(frame.rename(columns=str).to_dict("records"))


def frame_of(engine: StreamingEngine, topic: str, since: datetime) -> pd.DataFrame:
    """The messages of a topic, indexed by their time."""
    messages = engine.history_after(topic, since)
    times = pd.DatetimeIndex([message.timestamp for message in messages], name="published")
    return pd.DataFrame([message.payload for message in messages], index=times)


def main() -> None:
    began = datetime.now(UTC)
    weather = pd.DataFrame(
        {
            "airport": ["EWR", "JFK", "EWR", "JFK"],
            "hour": pd.date_range("2026-01-01", periods=4, freq="h", tz="UTC"),
            "wind": [10.4, 12.7, None, 14.9],
        }
    )
    with StreamingEngine.open("./weather-log") as engine:
        engine.create_topic("weather", exist_ok=True)
        engine.publish_many("weather", rows_of(weather), keys=weather["airport"])
        found = frame_of(engine, "weather", since=began).astype({"hour": "datetime64[ns, UTC]"})
    print(found.groupby("airport")["wind"].mean())


if __name__ == "__main__":
    main()
