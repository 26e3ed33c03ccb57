"""Makes docs/dashboard.png: the dashboard of three real nodes, while flights flow through them.

It needs Chromium and Playwright, which `./tools/test clients --install` installs.
"""

from __future__ import annotations

import argparse
import asyncio
import csv
import gzip
import itertools
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from playwright.async_api import async_playwright

from aegis_cluster import Background, Message, StreamingEngine
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.stream import StreamProcessor

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).parents[1]
SAMPLE = ROOT / "tests" / "data" / "flights-sample.csv.gz"
PARTITIONS = {"flights": 6, "delays": 3, "alerts": 1}
BROWSER_FLAGS = [
    "--disable-background-networking",
    "--disable-component-update",
    "--no-proxy-server",
]


@contextmanager
def three_nodes() -> Iterator[tuple[str, str]]:
    """Run a cluster, and yield the addresses of its first node and of its dashboard."""
    base_port = free_base_port(3)
    http_port = base_port + 190
    with tempfile.TemporaryDirectory() as directory:

        def aegis(*arguments: str) -> None:
            command = [sys.executable, "-m", "aegis_cluster.cli", "cluster", *arguments]
            subprocess.run(command, cwd=directory, check=True, capture_output=True)

        try:
            aegis("up", "--ui", f"--base-port={base_port}", f"--http-port={http_port}")
            yield f"tcp://127.0.0.1:{base_port + 101}", f"http://127.0.0.1:{http_port}/ui/"
        finally:
            aegis("down")


async def publish_flights(engine: StreamingEngine) -> None:
    """Publish the sample again and again, at a rate that rises and falls."""
    with gzip.open(SAMPLE, "rt") as file:
        rows = [row for row in csv.DictReader(file) if row["dep_delay"] != "NA"]
    flights = itertools.cycle(row | {"dep_delay": int(row["dep_delay"])} for row in rows)
    while True:
        count = round(250 + 100 * math.sin(time.monotonic() / 8))
        messages = [Message(row["tailnum"], row) for row in itertools.islice(flights, count)]
        await engine.publish_many("flights", messages)
        await asyncio.sleep(0.2)


async def show_departures(engine: StreamingEngine) -> None:
    """Read more slowly than the flights come at their peak, so that the group's lag varies."""
    async with engine.subscribe("flights", group="departure-board", start="earliest") as flights:
        while True:
            shown = await flights.poll(200)
            await asyncio.sleep(len(shown) / 1300)


def delays() -> StreamProcessor:
    processor = StreamProcessor(None, "delay-alerts")
    flights = processor.source("flights")
    flights.filter(lambda flight: flight["dep_delay"] > 60).sink("alerts")
    flights.map(lambda flight: flight["dep_delay"]).sink("delays")
    return processor


async def capture(bootstrap: str, url: str, seconds: float, file: Path) -> None:
    async with StreamingEngine.connect(bootstrap) as engine, async_playwright() as playwright:
        for topic, partitions in PARTITIONS.items():
            await engine.create_topic(topic, partitions=partitions)
        program = shutil.which(os.environ.get("AEGIS_CHROMIUM") or "chromium")
        browser = await playwright.chromium.launch(executable_path=program, args=BROWSER_FLAGS)
        async with browser, Background(engine, delays(), publish_flights, show_departures):
            size = {"width": 1280, "height": 900}
            page = await browser.new_page(viewport=size, device_scale_factor=1.5)
            await page.goto(url)
            await page.get_by_role("combobox").select_option(label="Last 2 minutes")
            await asyncio.sleep(seconds)
            await page.screenshot(path=file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=120, help="the time that the plots show")
    parser.add_argument("--file", type=Path, default=ROOT / "docs" / "dashboard.png")
    options = parser.parse_args()
    with three_nodes() as (bootstrap, url):
        asyncio.run(capture(bootstrap, url, options.seconds, options.file))
    print(options.file)


if __name__ == "__main__":
    main()
