"""The page undoes no more than it was asked to, and says what a revocation has left."""

import csv
import json
import uuid
from pathlib import Path

from playwright.async_api import FilePayload, Locator, Page, expect

from tests.support.servers.web_servers import DEADLINE, ORDER, Served

expect.set_options(timeout=DEADLINE)


async def _providers_in_effect(served: Served) -> list[str]:
    return [effect.provider for effect in await served.world.active_effects() if effect.provider != "mail"]


def _section(page: Page, heading: str) -> Locator:
    return page.locator(f"h2:text-is('{heading}') + .cards")


async def test_an_order_whose_host_name_was_ordered_again_is_left_whole(
    page: Page, served: Served, tmp_path: Path
) -> None:
    async def preview(saga_id: str) -> None:
        await page.goto(f"/sagas/{saga_id}")
        await page.get_by_role("button", name="Revoke this order").click()

    order = ORDER.format(uuid.uuid4().hex[:8])
    tickets = []
    for _ in range(2):
        tickets.append(await served.say(order))
        await page.goto(f"/sagas/{tickets[-1].saga_id}")
        await expect(page.locator(".head .badge")).to_have_text("Committed")
    first, second = (ticket.saga_id for ticket in tickets)
    placed = await served.world.active_effects()

    await preview(first)

    await expect(_section(page, "Left as they are")).to_contain_text(f"register_domain_route of {second}")
    await page.screenshot(path=tmp_path / "conflict.png")
    await expect(page.get_by_role("button", name="Revoke 1 order")).to_have_count(0)
    assert await served.world.active_effects() == placed

    for saga_id in (second, first):
        await preview(saga_id)
        await page.get_by_role("button", name="Revoke 1 order").click()
        await expect(page.get_by_role("heading", name="Report")).to_be_visible()
    assert await _providers_in_effect(served) == []


async def test_a_revocation_names_the_provider_that_it_cannot_ask(page: Page, served: Served) -> None:
    ticket = await served.say(served.order())
    await page.goto(f"/sagas/{ticket.saga_id}")
    await page.get_by_role("button", name="Revoke this order").click()
    await expect(page.get_by_role("heading", name="Preview")).to_be_visible()

    async with served.world.outage():
        await page.get_by_role("button", name="Revoke 1 order").click()
        await expect(page.locator(".causes")).to_contain_text("Capture payment Its provider does not answer")

    await expect(page.get_by_role("heading", name="Report")).to_be_visible()
    await expect(page.locator(".causes")).to_have_count(0)
    assert await _providers_in_effect(served) == []


async def test_a_report_shows_which_steps_a_failed_undo_has_left(page: Page, served: Served, tmp_path: Path) -> None:
    lines = "\n".join(json.dumps({"id": line, "text": served.order()}) for line in ("l1", "l2"))
    await page.goto("/batches")
    file = FilePayload(name=f"{uuid.uuid4().hex[:8]}.jsonl", mimeType="text/plain", buffer=lines.encode())
    await page.get_by_label("New batch").set_input_files(file)
    await page.get_by_role("button", name="Run 2 lines").click()
    await expect(page.locator(".legend")).to_contain_text("2 committed")
    await served.world.fault("cloud.terminate_cluster", "decline")

    await page.get_by_role("button", name="Revoke this batch").click()
    await page.get_by_role("button", name="Revoke 2 orders").click()
    await expect(page.get_by_role("heading", name="Report")).to_be_visible()
    await page.screenshot(path=tmp_path / "report.png", full_page=True)

    in_effect = await _providers_in_effect(served)
    assert "payments" not in in_effect
    assert in_effect.count("cloud") == 2
    await expect(page.get_by_role("heading", name="Left as they are")).to_have_count(0)
    steps = _section(page, "Not fully undone").locator("li")
    await expect(steps.filter(has_text="Provision cluster").locator(".badge")).to_have_text(["Not undone"] * 2)
    await expect(steps.filter(has_text="Capture payment").locator(".badge")).to_have_text(["Undone"] * 2)

    table = await page.request.get(await page.get_by_role("link", name="Download").get_attribute("href") or "")
    rows = {
        (row["call"].partition("(")[0], row["prospect"]) for row in csv.DictReader((await table.text()).splitlines())
    }
    assert {("provision_cluster", "not_undone"), ("capture_payment", "undone")} <= rows
    assert ("provision_cluster", "undone") not in rows
