"""What a customer reads in a chat is what the provider has, also after a lost response, an edit or a conflict."""

import re
import uuid
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage
from playwright.async_api import Page, Route, expect
from pydantic import BaseModel

from countermand import Countermand, Money, compensable, irreversible
from countermand.agents import revoke_transaction
from countermand.agents.chat.client import ChatClient
from countermand.servers.access.control import AccessControl
from countermand.servers.access.users import AuthenticatedUser, RequestQuotas, UserRole, token_hash
from countermand.settings import Settings
from countermand.testing import OfflineModel
from tests.support.servers.web_servers import DEADLINE, TOKEN, Served, serve
from tests.system.servers.web.screens import look

expect.set_options(timeout=DEADLINE)


class Receipt(BaseModel):
    amount: Money


class Clerk(OfflineModel):
    """Takes "order lamp" and "cancel", passes a refusal on, and repeats anything else."""

    def answer(self, messages: Any) -> AIMessage:
        since: list[BaseMessage] = messages[max(no for no, message in enumerate(messages) if message.type == "human") :]
        said = since[0].text
        if getattr(since[-1], "status", "") == "error":
            return AIMessage(since[-1].text.partition(": ")[2].partition("\n")[0])
        calls = [("revoke_transaction", {})] if said == "cancel" else []
        if said.startswith("order "):
            calls = [(tool, {"item": said.removeprefix("order ")}) for tool in ("reserve", "charge", "confirm")]
        for name, args in calls[len(since) // 2 :]:
            return AIMessage("", tool_calls=[{"name": name, "args": args, "id": uuid.uuid4().hex}])
        return AIMessage("Done." if calls else f"You said: {said}")


@dataclass
class Shop:
    reserved: list[str] = field(default_factory=list[str])
    charged: list[str] = field(default_factory=list[str])
    mailed: list[str] = field(default_factory=list[str])
    shipped: set[str] = field(default_factory=set[str])

    def tools(self) -> list[Any]:
        @compensable(
            undo=lambda call: self.reserved.remove(call.args["item"]),
            undoable=lambda call: call.args["item"] not in self.shipped,
            summary="one {item}",
        )
        def reserve(item: str) -> None:
            self.reserved.append(item)

        @compensable(
            undo=lambda call: self.charged.remove(call.args["item"]), refusals=(), money="capture", summary="payment"
        )
        def charge(item: str) -> Receipt:
            self.charged.append(item)
            return Receipt(amount=Money(amount=4000, currency="usd"))

        @irreversible(approval="never", only_informs=True, summary="confirmation e-mail")
        def confirm(item: str) -> None:
            self.mailed.append(item)

        return [reserve, charge, confirm]


@pytest.fixture
async def shop(page: Page, served: Served, tmp_path: Path) -> AsyncGenerator[Shop]:
    """A shop, in whose new chat the page is open for a customer."""
    shop = Shop()
    tools = shop.tools()
    host = served.client.service_client.config.target_host
    settings = Settings(
        temporal_host=host, namespace=served.client.namespace, state_folder=tmp_path, accept_plain_payloads=True
    )
    async with Countermand(*tools, name=f"shop-{uuid.uuid4().hex[:6]}", settings=settings) as sagas:
        graph = sagas.serve(create_agent(Clerk(), [*tools, revoke_transaction]), name="clerk")
        await sagas.chat(graph).asay("Are you open?")
        template = ChatClient(client=await sagas.client(), task_queue=sagas.task_queue, session="", graph=graph)
        ada = AuthenticatedUser(name="ada", role=UserRole.CUSTOMER)
        access = AccessControl({token_hash(TOKEN): ada}, RequestQuotas(per_minute=10**6))
        async with serve(replace(served.site, template=template, access=access, simulator=None)) as url:
            await page.goto(url)
            yield shop
            await page.goto("about:blank")


async def send(page: Page, text: str) -> None:
    await page.get_by_label("Your message").fill(text)
    await page.keyboard.press("Enter")


async def order(page: Page, item: str) -> None:
    await send(page, f"order {item}")
    await expect(page.locator(".answer").last).to_have_text("Done.")


async def lose_response(route: Route) -> None:
    await route.fetch()
    await route.abort()


@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize("between", [[], ["another quote"]])
async def test_a_yes_after_a_lost_response_is_a_new_answer(page: Page, between: list[str]) -> None:
    await page.route("**/api/say", lose_response, times=1)

    for number, text in enumerate(["yes", *between, "yes"], start=1):
        await send(page, text)
        await expect(page.locator(".answer:not(.thinking)")).to_have_count(number)
        await expect(page.locator(".outgoing")).to_have_count(0)

    await expect(page.locator(".said")).to_have_text(["yes", *between, "yes"])


@pytest.mark.usefixtures("shop")
async def test_a_message_that_has_not_arrived_is_not_offered_for_a_later_question(page: Page, tmp_path: Path) -> None:
    await page.route("**/api/say", lambda route: route.abort(), times=1)
    await send(page, "yes")
    await expect(page.get_by_role("button", name="Try again")).to_be_visible()

    await send(page, "another quote")

    await expect(page.locator(".answer")).to_have_text("You said: another quote")
    await expect(page.locator(".outgoing").get_by_role("alert")).to_contain_text("does not show this message")
    await expect(page.get_by_role("button", name="Try again")).to_have_count(0)
    await look(page, tmp_path / "overtaken")
    await send(page, "yes")
    await expect(page.locator(".answer").last).to_have_text("You said: yes")
    await expect(page.locator(".said")).to_have_text(["another quote", "yes"])


@pytest.mark.parametrize("reloads", [False, True])
async def test_a_message_that_is_repeated_before_its_answer_is_seen_takes_effect_once(
    page: Page, shop: Shop, *, reloads: bool
) -> None:
    await send(page, "hello")
    await expect(page.locator(".answer")).to_have_text("You said: hello")
    held: list[Route] = []
    await page.route("**/api/live?*", held.append)
    await page.reload()
    await page.route("**/api/say", lose_response, times=1)
    await send(page, "order lamp")
    await expect(page.locator(".outgoing .warning")).to_be_visible()
    if reloads:
        await page.reload()

    async with page.expect_response("**/api/say"):
        await send(page, "order lamp")

    await page.unroute("**/api/live?*")
    await page.reload()
    await send(page, "thanks")
    await expect(page.locator(".answer").last).to_have_text("You said: thanks")
    assert shop.charged == ["lamp"]


async def test_a_corrected_order_is_completed_without_staff(page: Page, shop: Shop, tmp_path: Path) -> None:
    await order(page, "lamp")

    await page.get_by_role("button", name="Edit").click()
    await expect(page.locator(".editing ol li")).to_have_text(["Payment", "One lamp"])
    await expect(page.locator(".editing")).to_contain_text("You get 40.00 USD back.")
    await page.get_by_label("Edited message").fill("order rug")
    await look(page, tmp_path / "preview")
    await page.get_by_role("button", name="Undo and send").click()

    await expect(page.locator(".said")).to_have_text(["order rug"])
    await expect(page.locator(".answer")).to_have_text("Done.")
    await expect(page.locator(".remains li")).to_have_text(["Confirmation e-mail"])
    await look(page, tmp_path / "corrected")
    assert shop == Shop(reserved=["rug"], charged=["rug"], mailed=["lamp", "rug"])


async def test_an_edit_undoes_only_what_its_preview_has_named(page: Page, shop: Shop, tmp_path: Path) -> None:
    await order(page, "lamp")
    await page.get_by_role("button", name="Edit").click()
    await expect(page.locator(".editing")).to_contain_text("You get 40.00 USD back.")
    await page.get_by_label("Edited message").fill("hello")
    shop.shipped.add("lamp")

    await page.get_by_role("button", name="Undo and send").click()

    await expect(page.locator(".editing")).to_contain_text('because "one lamp" can no longer be taken back')
    await expect(page.locator(".editing")).not_to_contain_text("USD back")
    await expect(page.locator(".said")).to_have_text(["order lamp"])
    await look(page, tmp_path / "conflict-preview")
    await page.get_by_role("button", name="Keep it and send").click()

    await expect(page.locator(".answer")).to_have_text("You said: hello")
    await expect(page.locator(".remains .saga .badge")).to_have_text("Committed")
    await expect(page.locator(".remains .saga")).to_contain_text(re.compile("One lamp.*Payment.*40.00 USD"))
    await look(page, tmp_path / "order-stays")
    assert (shop.reserved, shop.charged) == (["lamp"], ["lamp"])


async def test_a_conflict_is_told_once_and_a_refunded_order_is_revoked(page: Page, shop: Shop, tmp_path: Path) -> None:
    await order(page, "lamp")
    shop.shipped.add("lamp")

    await send(page, "cancel")

    turn = page.locator(".turn-view").last
    await expect(turn.locator(".answer")).to_contain_text(re.compile(r"contact us with the reference \d{4}-\d{4}-\d\d"))
    await expect(turn.locator(".badge")).to_have_text("Nothing changed")
    text = await turn.inner_text()
    assert (text.count("can no longer be taken back"), "revoke_transaction" in text) == (1, False)
    await look(page, tmp_path / "conflict")

    await page.get_by_role("button", name="Revoke …").click()
    await expect(page.locator(".prospects")).to_contain_text('because "one lamp" can no longer be taken back')
    await look(page, tmp_path / "revocation")
    await page.go_back()

    shop.shipped.clear()
    await send(page, "cancel")

    await expect(page.get_by_text("this was undone, except for what can't be: confirmation e-mail.")).to_be_visible()
    await expect(page.locator(".saga .badge").first).to_have_text("Revoked")
    await look(page, tmp_path / "revoked")
    assert shop.charged == []
    await page.get_by_role("link", name="Orders").click()
    await expect(page.locator(".orders tr", has_text="40.00 USD").locator(".badge")).to_have_text("Revoked")
    await expect(page.locator(".orders")).not_to_contain_text("revoke_transaction")
    await look(page, tmp_path / "orders")
