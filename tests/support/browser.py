"""The Chromium of this machine, driven by Playwright."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

PATIENCE_MS = 120_000
_NAMES = ("chromium", "chromium-browser", "google-chrome")
_QUIET = ("--disable-gpu", "--disable-quic")


@contextmanager
def required_browser() -> Iterator[Browser]:
    """While it is open, this thread cannot run an event loop of its own."""
    program = next(filter(None, map(shutil.which, _NAMES)), None)
    if program is None:
        reason = f"none of {', '.join(_NAMES)} is on PATH"
        if "CI" in os.environ:
            pytest.fail(f"the tests of the page are required here, but {reason}")
        pytest.skip(reason)
    expect.set_options(timeout=PATIENCE_MS)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program, args=_QUIET)


@contextmanager
def opened(browser: Browser, url: str, **options: Any) -> Iterator[Page]:
    """A tab whose scripts must raise nothing."""
    errors: list[Exception] = []
    with browser.new_context(**options) as context:
        context.set_default_timeout(PATIENCE_MS)
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(error))
        page.goto(url)
        expect(page.locator("#live")).to_have_text("live")
        yield page
    assert not errors
