"""Open the dashboard in headless Chromium. Tests skip if Chromium or Playwright is missing."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

CHROMIUM = shutil.which("chromium-headless-shell") or shutil.which("chromium") or shutil.which("chromium-browser")
"""The shell is the same engine without the browser's own interface, which is costly to start."""
needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")
playwright = pytest.importorskip("playwright.sync_api")
expect = playwright.expect
LIMIT_MS = 120_000
expect.set_options(timeout=LIMIT_MS)
SCREENS = {"phone": {"width": 360, "height": 740}, "desktop": {"width": 1200, "height": 800}}


@contextmanager
def open_page(url: str) -> Iterator[Any]:
    """Yield the page. Fail on a script error, a CSP violation or a request to another host."""
    errors: list[object] = []
    flags = ["--disable-gpu", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    with (
        playwright.sync_playwright() as driver,
        closing(driver.chromium.launch(executable_path=CHROMIUM, args=flags)) as browser,
    ):
        page = browser.new_context(viewport=SCREENS["desktop"]).new_page()
        page.context.set_default_timeout(LIMIT_MS)
        page.on("pageerror", lambda error: errors.append(error))
        page.on("console", lambda line: line.type == "error" and "net::" not in line.text and errors.append(line.text))
        page.on("request", lambda request: request.url.startswith(url) or errors.append(request.url))
        page.goto(url)
        try:
            yield page
        finally:
            assert not errors, errors


def check_layout(page: Any, name: str) -> None:
    """Check both widths. If the variable SCREENSHOT_DIR is set, save screenshots there."""
    for screen, size in SCREENS.items():
        page.set_viewport_size(size)
        page.evaluate("scrollTo(0, 0)")
        for chart in page.locator(".chart:visible").all():
            width = chart.evaluate("chart => chart.clientWidth")
            expect(chart.locator(".main-svg").first).to_have_attribute("width", str(width))
        assert page.evaluate("document.documentElement.scrollWidth") <= size["width"]
        for answer in ("#state", "#trend", "#eta"):
            expect(page.locator(answer)).to_be_in_viewport(ratio=1)
        if folder := os.environ.get("SCREENSHOT_DIR"):
            page.screenshot(path=Path(folder) / f"{name}-{screen}.png", full_page=True)
