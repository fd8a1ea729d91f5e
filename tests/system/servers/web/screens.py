"""Pictures of the page, for a person to look at."""

from pathlib import Path

from playwright.async_api import Page


async def look(page: Page, name: Path) -> None:
    """Check that the page fits a phone and a desktop, and save a picture of each."""
    for width in 360, 1200:
        await page.set_viewport_size({"width": width, "height": 800})
        assert await page.evaluate("document.documentElement.scrollWidth") == width, name
        await page.screenshot(path=f"{name}-{width}.png", full_page=True)
