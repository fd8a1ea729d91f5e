"""The chat loses no message and no draft, and says what has become of each."""

import asyncio
from pathlib import Path

from playwright.async_api import Page, expect

from countermand import TenantScope
from countermand.saga.revocation.client import revoke
from tests.support.servers.web_servers import DEADLINE, Served
from tests.system.servers.web.screens import look

expect.set_options(timeout=DEADLINE)


async def send(page: Page, text: str) -> None:
    await page.get_by_label("Your message").fill(text)
    await page.keyboard.press("Enter")


async def test_an_error_appears_beside_its_message_on_a_phone(page: Page, served: Served, tmp_path: Path) -> None:
    await page.set_viewport_size({"width": 360, "height": 640})
    await page.goto("/")
    await send(page, served.order())
    await page.get_by_role("button", name="Yes, place it").click()
    await expect(page.locator(".track .end")).to_have_text("Committed")
    await page.route("**/api/say", lambda route: route.abort(), times=1)

    await send(page, "where is my order?")

    problem = page.locator(".outgoing").get_by_role("alert")
    await expect(problem).to_contain_text("The server did not respond")
    await expect(problem).to_be_in_viewport(ratio=1)
    await page.screenshot(path=tmp_path / "phone.png")
    await page.reload()
    await expect(page.locator(".answer")).to_have_count(2)
    await look(page, tmp_path / "failed")
    await page.get_by_role("button", name="Try again").press("Enter")
    await expect(page.locator(".answer").last).to_contain_text("The last I know of your order")
    await expect(page.locator(".outgoing")).to_have_count(0)
    await expect(page.get_by_label("Your message")).to_be_focused()


async def test_queued_messages_stay_visible(page: Page, served: Served, tmp_path: Path) -> None:
    await served.world.fault("dns.register", "slow", delay_s=6)
    ticket = await served.say(served.order())
    await page.goto(f"/chat/{ticket.saga_id.partition('/')[0]}")
    await expect(page.locator(".saga")).to_be_visible()

    for text in "hello", "what does it cost?":
        await send(page, text)

    await expect(page.locator(".outgoing")).to_have_text(["helloQueued", "what does it cost?Queued"])
    await look(page, tmp_path / "queued")
    await expect(page.locator(".answer").last).to_contain_text("Prices per month")
    await expect(page.locator(".said")).to_have_count(3)


async def test_all_conversations_are_reached_and_keep_their_drafts(page: Page, served: Served, tmp_path: Path) -> None:
    oldest = (await served.say("the oldest")).saga_id.partition("/")[0]
    await asyncio.gather(*(served.say("hello") for _ in range(6)))
    await page.goto(f"/chat/{oldest}")
    await page.get_by_label("Your message").fill("a draft")

    await page.get_by_role("link", name="Chat", exact=True).click()
    await expect(page.locator(".recent li")).to_have_count(6)
    await expect(page.get_by_label("Your message")).to_have_value("")
    await look(page, tmp_path / "start")
    await page.get_by_role("link", name="All conversations").click()
    await expect(page.get_by_role("link", name="the oldest")).to_be_visible()
    await look(page, tmp_path / "all")
    await page.get_by_role("link", name="the oldest").click()

    await expect(page.get_by_label("Your message")).to_have_value("a draft")


async def test_the_preview_of_an_edit_follows_a_revocation(page: Page, served: Served, tmp_path: Path) -> None:
    ticket = await served.say(served.order())
    await page.goto(f"/chat/{ticket.saga_id.partition('/')[0]}")
    await page.get_by_role("button", name="Edit").click()
    await expect(page.locator(".editing ol")).to_contain_text("Payment")

    await revoke(served.client, ticket.saga_id, by="bob", actor="operator:bob", reason="fraud", scope=TenantScope())

    await expect(page.locator(".editing")).to_contain_text("There is nothing to undo")
    await expect(page.get_by_text("this was undone, except for what can't be: confirmation e-mail.")).to_be_visible()
    await look(page, tmp_path / "edit")
    await page.get_by_role("button", name="Cancel").press("Enter")
    await expect(page.get_by_label("Your message")).to_be_focused()
