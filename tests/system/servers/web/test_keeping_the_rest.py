"""After a refusal, a customer decides on the page whether to keep the rest."""

import uuid
from dataclasses import replace
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from countermand import Countermand
from countermand.servers.access.control import AccessControl
from countermand.servers.access.users import AuthenticatedUser, RequestQuotas, UserRole, token_hash
from tests.support.own_graphs import simulated_settings
from tests.support.restaurant import Restaurant
from tests.support.servers.web_servers import DEADLINE, TOKEN, Served, serve
from tests.system.servers.web.screens import look

expect.set_options(timeout=DEADLINE)


@pytest.mark.parametrize(("button", "booked"), [("Yes, keep it", ["table"]), ("No, undo it", [])])
async def test_a_customer_needs_no_approver(
    page: Page, served: Served, tmp_path: Path, button: str, booked: list[str]
) -> None:
    shop = Restaurant()
    customer = {token_hash(TOKEN): AuthenticatedUser(name="ada", role=UserRole.CUSTOMER)}
    async with Countermand(name=uuid.uuid4().hex, settings=simulated_settings(tmp_path / "shop")) as sagas:
        graph = sagas.serve(shop.graph("book:table", "drop:17"), name="restaurant")
        client = await sagas.client()
        chat = replace(served.site.template, client=client, task_queue=sagas.task_queue, graph=graph, model="")
        site = replace(served.site, template=chat, access=AccessControl(customer, RequestQuotas(10**6)))
        async with serve(site) as url:
            await page.goto(url)
            await page.get_by_label("Your message").fill("A table, and cancel booking 17")
            await page.keyboard.press("Enter")
            await expect(page.locator("form.approval")).to_contain_text("there is no booking 17")
            await look(page, tmp_path / "question")

            await page.get_by_role("button", name=button).click()
            await expect(page.locator(".saga .badge")).to_have_text("Committed" if booked else "Rolled back")

    assert shop.booked == booked
