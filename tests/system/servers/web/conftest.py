"""The page on real servers, and a real browser."""

from collections.abc import AsyncGenerator

import pytest
from playwright.async_api import Browser, Page, async_playwright

from tests.support.programs import CHROMIUM
from tests.support.servers.web_servers import DEADLINE, HEADERS, Served, page_valkey, served, site

__all__ = ["page_valkey", "served", "site"]


@pytest.fixture(scope="package")
async def browser() -> AsyncGenerator[Browser]:
    program = CHROMIUM.require()
    async with async_playwright() as playwright:
        # Chromium's sandbox does not run as root, as in a container.
        browser = await playwright.chromium.launch(executable_path=program, args=["--no-sandbox", "--disable-gpu"])
        yield browser
        await browser.close()


@pytest.fixture
async def page(browser: Browser, served: Served) -> AsyncGenerator[Page]:
    """A window; the test fails if a script on the page fails."""
    # Without a graphics card, animations keep a core busy.
    context = await browser.new_context(base_url=served.url, extra_http_headers=HEADERS, reduced_motion="reduce")
    context.set_default_timeout(DEADLINE)
    problems: list[str] = []
    context.on("weberror", lambda error: problems.append(str(error.error)))
    yield await context.new_page()
    await context.close()
    assert problems == []
