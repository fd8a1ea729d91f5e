"""From a customer's question to a settled saga, in a real browser, for each state that needs a person."""

import asyncio
import json
import sys
import uuid
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from pathlib import Path

import pytest
from playwright.async_api import Locator, Page, Route, expect

from countermand import Countermand, Principal
from countermand.agents.batch.batch_file import read_batch
from countermand.agents.batch.launch import start_file
from countermand.agents.batch.state import BatchSettings
from countermand.agents.batch.templates import Wording
from countermand.saga.audit.keys import KEYRING_FILE
from countermand.saga.model.ids import queue_of_batches
from countermand.saga.recovery.saga_reader import read_saga
from countermand.settings import Settings
from countermand.testing import until
from tests.support.providers.guest_house import GuestHouse
from tests.support.servers.callers import access_for, bearer
from tests.support.servers.web_servers import DEADLINE, TOKEN, Served, with_policy
from tests.system.servers.web.screens import look

expect.set_options(timeout=DEADLINE)

ROOT = Path(__file__).parents[4]


@dataclass
class Desk:
    """An operator's window, and an application whose tools the page does not have."""

    page: Page
    sagas: Countermand
    house: GuestHouse

    async def open_failed_order(self, *extras: str) -> str:
        """Let an order fail, and find it by its number."""
        saga_id = await self.house.fail_an_order(self.sagas, *extras)
        await self.page.goto("/sagas")
        await self.page.get_by_label("Order number").fill(f"#{self.house.number}")
        await self.page.keyboard.press("Enter")
        await expect(self.page.locator(".orders tbody tr")).to_have_count(1)
        await self.page.get_by_role("link", name=f"guest{self.house.number}@example.com, nights 2").click()
        await expect(self.page.locator(".head .badge")).to_have_text("Needs attention")
        await expect(self.page.locator(".residual button").first).to_be_visible()

        # Without a worker, the command line offers the same.
        client = await self.sagas.client()
        asked, unasked = [await read_saga(client, saga_id, queries=queries) for queries in (True, False)]
        assert asked.choices == unasked.choices
        return saga_id

    async def ends_as(self, state: str) -> None:
        await expect(self.page.locator(".head .badge")).to_have_text(state)
        await expect(self.page.locator(".residual")).to_have_count(0)


def step(page: Page, no: int) -> Locator:
    return page.locator(f"[data-key=residual-{no}]")


async def decide(page: Page, no: int, label: str) -> None:
    await step(page, no).get_by_label("Note").fill("the guest has agreed")
    await step(page, no).get_by_role("button", name=label).click()


@pytest.fixture
async def desk(page: Page, served: Served, tmp_path: Path) -> AsyncGenerator[Desk]:
    page.on("dialog", lambda dialog: dialog.accept())
    house = GuestHouse()
    host = served.client.service_client.config.target_host
    settings = Settings(
        temporal_host=host, namespace=served.client.namespace, state_folder=tmp_path, accept_plain_payloads=True
    )
    async with Countermand(*house.tools.values(), name=f"inn-{uuid.uuid4().hex[:6]}", settings=settings) as sagas:
        yield Desk(page, sagas, house)


@pytest.mark.gate
async def test_a_refused_undo_is_retried_until_its_provider_agrees(desk: Desk, tmp_path: Path) -> None:
    page, house = desk.page, desk.house
    house.refuses_to_cancel = True
    await desk.open_failed_order()
    await expect(page.locator(".step .do")).to_contain_text(f"Returned order id {house.number}")
    await expect(page.locator(".residual button")).to_have_text(["Undo again", "I undid it", "Leave it"])

    await decide(page, 1, "Undo again")
    await expect(step(page, 1).get_by_role("alert")).to_contain_text("failed again: the front desk is closed")
    await look(page, tmp_path / "refused")
    house.refuses_to_cancel = False
    await decide(page, 1, "Undo again")

    await desk.ends_as("Rolled back")
    assert house.rooms == set()


async def test_an_operator_hears_that_the_provider_still_has_what_they_undid(desk: Desk, tmp_path: Path) -> None:
    desk.house.refuses_to_cancel = True
    await desk.open_failed_order()

    await decide(desk.page, 1, "I undid it")
    await expect(step(desk.page, 1).get_by_role("alert")).to_contain_text("still finds the effect")
    await look(desk.page, tmp_path / "not-recorded")
    await decide(desk.page, 1, "It is gone all the same")

    await desk.ends_as("Rolled back")
    await expect(desk.page.locator(".track")).to_contain_text("Undone by hand, says owner, not verified")


async def test_leaving_an_effect_settles_its_saga_and_the_figures(desk: Desk, tmp_path: Path) -> None:
    page = desk.page
    desk.house.refuses_to_cancel = True
    await desk.open_failed_order()

    await decide(page, 1, "Leave it")

    await desk.ends_as("Partly undone")
    await expect(page.locator(".guidance")).to_contain_text("Not undone: Book room.")
    await look(page, tmp_path / "left")
    assert len(desk.house.rooms) == 1
    await page.goto(f"/sagas?text=guest{desk.house.number}@example.com")
    await expect(page.locator(".orders tbody tr")).to_contain_text(["Partly undone"])
    await expect(page.locator(".orders .who")).to_contain_text("adainn-")
    await look(page, tmp_path / "found")
    await page.get_by_role("link", name="Show all").click()
    await expect(page.locator(".tile", has_text="Partly undone").locator("strong")).to_have_text("1")


async def test_a_call_in_doubt_is_not_offered_an_undo(desk: Desk, tmp_path: Path) -> None:
    await desk.open_failed_order("taxi")
    await expect(desk.page.locator(".residual button")).to_have_text(["It has no effect", "Leave it"])
    await look(desk.page, tmp_path / "in-doubt")

    await decide(desk.page, 2, "It has no effect")

    await desk.ends_as("Rolled back")
    assert (desk.house.calls, desk.house.rooms) == (["taxi"], set())


@pytest.mark.parametrize(
    ("label", "state", "pillow"),
    [("Keep their change", "Partly undone", "feather"), ("Overwrite their change", "Rolled back", "soft")],
)
async def test_a_conflict_is_decided(desk: Desk, tmp_path: Path, label: str, state: str, pillow: str) -> None:
    await desk.open_failed_order("pillow")
    await expect(step(desk.page, 2)).to_contain_text("feather")
    await look(desk.page, tmp_path / "conflict")

    await decide(desk.page, 2, label)

    await desk.ends_as(state)
    assert (desk.house.pillow, desk.house.rooms) == (pillow, set())


async def test_an_order_past_its_point_of_no_return_is_accepted(desk: Desk, tmp_path: Path) -> None:
    await desk.open_failed_order("cake")
    await expect(step(desk.page, 2).get_by_role("button")).to_have_text(["I undid it", "Leave it", "Accept the order"])
    await look(desk.page, tmp_path / "pivot")

    await decide(desk.page, 2, "Accept the order")

    await desk.ends_as("Committed")
    assert (desk.house.calls, len(desk.house.rooms)) == (["cake"], 1)


async def test_an_order_that_can_no_longer_be_undone_is_overruled(desk: Desk) -> None:
    desk.house.has_checked_in = True
    await desk.open_failed_order()

    await decide(desk.page, 1, "Undo all steps")

    await desk.ends_as("Rolled back")
    assert desk.house.rooms == set()


async def test_a_decision_whose_response_is_lost_is_carried_out_once(desk: Desk) -> None:
    async def lose_response(route: Route) -> None:
        # A second copy stands for the operator who clicks again.
        await route.fetch()
        await route.fetch()
        await route.abort()

    desk.house.refuses_to_cancel = True
    await desk.open_failed_order()
    desk.house.refuses_to_cancel = False
    await desk.page.route("**/api/residuals", lose_response)

    await decide(desk.page, 1, "Undo again")

    await desk.ends_as("Rolled back")
    assert (desk.house.cancellations, desk.house.rooms) == (1, set())


async def test_the_second_of_two_operators_hears_of_the_first(desk: Desk, served: Served, tmp_path: Path) -> None:
    desk.house.refuses_to_cancel = True
    saga_id = await desk.open_failed_order()
    desk.house.refuses_to_cancel = False

    async with with_policy(served, served.site.template.graph.policy, access_for("default")) as other:
        bobs = await desk.page.context.new_page()
        await bobs.set_extra_http_headers(bearer("operator-other"))
        await bobs.goto(f"{other.url}/sagas/{saga_id}")

        async def after_bob(route: Route) -> None:
            await decide(bobs, 1, "Leave it")
            await expect(bobs.locator(".head .badge")).to_have_text("Partly undone")
            await route.continue_()

        await desk.page.route("**/api/residuals", after_bob)
        await decide(desk.page, 1, "Undo again")
        await expect(desk.page.locator("#notice")).to_contain_text("bob has already decided this step (given up")
        await bobs.close()

    await desk.ends_as("Partly undone")
    await expect(desk.page.locator("#notice")).to_be_in_viewport()
    await look(desk.page, tmp_path / "second")
    assert len(desk.house.rooms) == 1


async def test_a_cancelled_batch_runs_again_and_its_line_is_found(page: Page, served: Served, tmp_path: Path) -> None:
    chat = served.site.template
    content = "\n".join(json.dumps({"id": id_, "text": served.order()}) for id_ in ("счёт №7", "second"))
    file = read_batch(content.encode(), Wording(), name="orders.jsonl")
    settings = BatchSettings(graph=chat.graph, model=chat.model, principal=Principal(user="olga"), concurrency=1)
    await served.world.fault("dns.register", "slow", delay_s=8)
    await start_file(chat.client, uuid.uuid4().hex, file, settings, task_queue=queue_of_batches(chat.task_queue))
    await page.goto("/batches")
    await expect(page.locator(".cards header")).to_contain_text("olga")
    await look(page, tmp_path / "batches")
    await page.locator(".cards h2 a").click()

    async def has_begun() -> bool:
        return "cloud.create_cluster" in await served.world.operations()

    await until(has_begun)
    await expect(page.locator(".lines .badge")).to_have_text(["Running", "Queued"])
    await expect(page.locator(".line-id").first).to_contain_text("счёт №7")
    await page.get_by_role("button", name="Cancel and undo").click()
    await expect(page.locator(".legend")).to_contain_text("1 rolled back")
    await look(page, tmp_path / "cancelled")
    await served.world.clear_faults()
    await page.get_by_role("button", name="Resume").click()
    await expect(page.locator(".legend")).to_contain_text("1 committed")
    await page.get_by_role("button", name="Run 1 cancelled line again").click()

    await expect(page.locator(".legend")).to_contain_text("2 committed")
    assert (await served.world.operations()).count("payments.capture") == 2
    await page.goto("/sagas?text=счёт №7")
    await expect(page.locator(".orders .badge")).to_have_text(["Committed", "Rolled back"])


async def test_the_figures_of_a_revocation_follow_the_decisions(page: Page, served: Served, tmp_path: Path) -> None:
    ticket = await served.say(served.order())
    await page.goto(f"/sagas/{ticket.saga_id}")
    await page.get_by_role("button", name="Revoke this order").click()
    await served.world.fault("inventory.release", "decline")
    await page.get_by_role("button", name="Revoke 1 order").click()
    await expect(page.locator(".figures")).to_have_text("Needs attention1Money returned85.00 USD")

    await served.world.clear_faults()
    await page.locator(".prospects a").click()
    await page.get_by_role("button", name="Undo again").click()
    await expect(page.locator(".head .badge")).to_have_text("Revoked")
    await page.go_back()

    await expect(page.locator(".figures")).to_have_text("Undone, with remains1Money returned85.00 USD")
    await look(page, tmp_path / "report")
    assert {effect.provider for effect in await served.world.active_effects()} == {"mail"}


async def test_the_downloaded_audit_log_verifies(desk: Desk, tmp_path: Path) -> None:
    saga_id = await desk.house.fail_an_order(desk.sagas)
    # A download has the cookie, and none of the context's headers.
    await desk.page.goto(f"/sagas?text={desk.house.number}#token={TOKEN}")
    await expect(desk.page.get_by_role("searchbox")).to_have_value(str(desk.house.number))
    await expect(desk.page.locator(".orders .badge")).to_have_text("Rolled back")

    async with desk.page.expect_download() as started:
        await desk.page.get_by_role("link", name="Download the audit log").click()
    file = await (await started.value).path()

    verifier = await asyncio.create_subprocess_exec(
        sys.executable, ROOT / "examples/verify_audit.py", file, tmp_path / KEYRING_FILE
    )
    assert (await verifier.wait(), saga_id in file.read_text()) == (0, True)
