"""Read the public page in a real browser, as nginx serves it."""

import os
import shlex
import shutil
import time
from pathlib import Path

import pytest

from benchmarks.support.bucket import Nginx
from geo_diloco.common.join_command import PackageSource, commands_from, powershell_quote
from geo_diloco.monitoring.public_page import render
from geo_diloco.monitoring.public_page.summary import summarize
from geo_diloco.node.publishing.location import PublicLocation
from tests.support.browser import SCREENS, expect, needs_chromium, open_page
from tests.support.ports import free_port
from tests.support.public_status import ABOUT, INVITE, MARKUP, NEEDS, public_status

pytestmark = [
    pytest.mark.integration,
    needs_chromium,
    pytest.mark.skipif(not shutil.which("nginx"), reason="needs nginx"),
]


def test_the_page_reads_well_on_a_phone(tmp_path, monkeypatch):
    source = PackageSource("git+https://example.org/geo-diloco@" + "a" * 40, build_context="https://example.org/x.git")
    monkeypatch.setattr(render, "join_commands", lambda invite: commands_from(source, invite))

    def publish(age_s=0, **changes):
        told = {"parameters": 1_034_512_384, "about": ABOUT, "needs": NEEDS}
        summary = summarize(public_status(**changes), invite=INVITE, now=time.time() - age_s, **told)
        PublicLocation(str(tmp_path / "www")).write_page(render.page_files(summary))

    publish()
    assert (tmp_path / "www/index.html").stat().st_size < 50_000
    directives = f"root {tmp_path / 'www'}; etag off; if_modified_since off;"
    with Nginx(tmp_path, directives, free_port()) as nginx, open_page(f"{nginx.url}/") as page:
        for screen, size in reversed(SCREENS.items()):
            page.set_viewport_size(size)
            assert page.evaluate("document.documentElement.scrollWidth") <= size["width"]
            for answer in ("#state", "#progress", "#loss", "#join h2"):
                expect(page.locator(answer)).to_be_in_viewport(ratio=1)
            if folder := os.environ.get("SCREENSHOT_DIR"):
                page.screenshot(path=Path(folder) / f"public-{screen}.png", full_page=True)
        expect(page.locator("#progress")).to_contain_text("37% done: 148B of 400B tokens trained. About 2.7 days")
        expect(page.locator("#leaders tbody tr").nth(1).locator(".name")).to_have_text(MARKUP)
        assert page.locator("img, b").count() == 0
        expect(page.locator("#stale")).to_be_hidden()
        page.context.grant_permissions(["clipboard-read", "clipboard-write"])
        page.get_by_role("button", name="Copy").first.click()
        expect(page.get_by_role("button", name="Copied")).to_be_visible()
        assert page.evaluate("navigator.clipboard.readText()").endswith(f"join {INVITE} --volunteer")

        name = "Ada O'Neil $(x) \u2019"
        page.get_by_label("Your name").fill(name)
        page.clock.install()
        page.reload()
        posix, powershell, _ = page.locator("#join pre").all_text_contents()
        assert shlex.split(posix)[-2:] == ["--name", name] and powershell.endswith(f" --name {powershell_quote(name)}")
        page.locator("#join pre").first.click()  # this selects the line
        publish(tokens_total=399_000_000_000)
        page.clock.run_for(60_000)
        expect(page.locator("#progress")).to_contain_text("99% done")

        publish(age_s=3600)
        page.reload()
        expect(page.locator("#stale")).to_be_visible()
        expect(page.get_by_text("to go")).to_be_hidden()
        publish(age_s=3600, finished=True)
        page.reload()
        expect(page.locator("#state")).to_have_text("This run has ended")
        expect(page.locator("#stale")).to_be_hidden()
        assert page.locator("#join").count() == 0
        expect(page.locator("#model a")).to_have_attribute("href", ABOUT.model_url)
