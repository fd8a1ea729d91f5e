"""The page shows what a saga waits for: a provider, or the next message."""

from dataclasses import replace

from playwright.async_api import Page, expect

from tests.support.models.travel import GRAPH
from tests.support.providers.slow_bank import BOOKS, SLOW_BANK, Books
from tests.support.served_tools import served as with_tools
from tests.support.servers.web_servers import DEADLINE, Served, serve

expect.set_options(timeout=DEADLINE)


async def test_a_saga_over_two_messages_is_shown_once_and_stopped_whole(page: Page, served: Served) -> None:
    async with with_tools(served.client, served.world, SLOW_BANK) as env:
        chat = replace(served.site.template, client=env.client, task_queue=env.task_queue, graph=env.serve(GRAPH))
        async with serve(replace(served.site, template=chat)) as url:
            await page.goto(url)
            for text, badge in (("mail_later:hi book_item:flight", "Not final yet"), ("slow_transfer", "Running")):
                await page.get_by_label("Your message").fill(text)
                await page.keyboard.press("Enter")
                await expect(page.locator(".saga .badge")).to_have_text(badge)
            await expect(page.get_by_role("link", name="Continue at bank.example")).to_be_visible()
            await expect(page.locator(".track")).to_contain_text("Queued until the commit")
            details = await page.get_by_role("link", name="Details").get_attribute("href") or ""

            await page.get_by_role("button", name="Stop").click()
            await expect(page.locator(".saga .badge")).to_have_text("Rolled back")
    assert BOOKS[details.removeprefix("/sagas/")] == Books(transfer="stopped")
