"""Three real nodes that serve the dashboard, and Chromium."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.browser.samples import fill
from tests.gateway_nodes import gateway_nodes
from tests.needs import CHROMIUM
from tests.waiting import WAIT_MAX_S

QUIET = ["background-networking", "component-update", "sync", "quic"]


@pytest.fixture(scope="module")
def cluster(module_path):
    with gateway_nodes(module_path, 'http = "{address}"\nhttp_ui = true\n', nodes=3) as running:
        with ThreadPoolExecutor() as pool:  # Playwright runs a loop in this thread
            pool.submit(asyncio.run, fill(running)).result()
        yield running


@pytest.fixture(scope="module")
def browser():
    from playwright.sync_api import sync_playwright  # only the tier `clients` installs it

    with sync_playwright() as playwright:
        flags = [f"--disable-{name}" for name in QUIET]
        flags += ["--no-proxy-server", "--host-resolver-rules=MAP *.test 127.0.0.1"]
        with playwright.chromium.launch(executable_path=CHROMIUM, args=flags) as chromium:
            yield chromium


@pytest.fixture
def page(browser, cluster):
    """A page that must not fail, open an alert, break the CSP or ask another host."""
    faults = []

    def asked(request):
        if not request.url.removeprefix("blob:").startswith("http://127.0.0.1:"):
            faults.append(request.url)

    def logged(message):
        if "Content Security Policy" in message.text:
            faults.append(message.text)

    url = f"http://{cluster.addresses[0]}/ui/"
    with browser.new_context(base_url=url, timezone_id="Asia/Tokyo") as context:
        context.set_default_timeout(WAIT_MAX_S * 1000)
        page = context.new_page()
        page.on("request", asked)
        page.on("console", logged)
        page.on("pageerror", lambda error: faults.append(error.stack))
        page.on("dialog", lambda dialog: (faults.append(dialog.message), dialog.dismiss()))
        yield page
    assert not faults
