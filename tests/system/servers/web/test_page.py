"""The page in a real browser, judged by what it shows and by the providers' ledger."""

import asyncio
import csv
import json
import uuid
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import Literal

import pytest
from axe_playwright_python.async_playwright import Axe
from playwright.async_api import Browser, FilePayload, Page, Route, expect
from pydantic import BaseModel
from redis.asyncio import Redis

from countermand import Policy
from countermand.agents.batch.result_sheet import as_xlsx
from countermand.agents.models.scripted import ScriptStep
from countermand.saga.policy.approvals import NotApprovable, decide_approval, pending_approvals
from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest
from tests.support.models.desks import order_desk
from tests.support.servers.redis_servers import RedisServer
from tests.support.servers.web_servers import DEADLINE, HEADERS, ORDER, TOKEN, Served, serve, with_policy

expect.set_options(timeout=DEADLINE)

THEMES: tuple[Literal["light", "dark"], ...] = ("light", "dark")

_RECORD_UNDOS = """
window.undone = [];
new MutationObserver(() => {
  // The last step first: on a busy machine, the page receives several undos at once.
  for (const step of [...document.querySelectorAll(".step:has(.node.undo.finished)")].reverse())
    if (!window.undone.includes(step.dataset.key)) window.undone.push(step.dataset.key);
}).observe(document, {childList: true, subtree: true, attributes: true});
"""

_GAP = """(document.querySelector(".composer").getBoundingClientRect().top
  - [...document.querySelectorAll(".answer")].at(-1).getBoundingClientRect().bottom)"""
"""The pixels between the last answer and the composer; negative if the composer covers it."""


class Violation(BaseModel):
    """A finding of axe."""

    id: str
    impact: str | None


class Findings(BaseModel):
    """What axe found on a page."""

    violations: list[Violation]


@pytest.mark.gate
async def test_an_order_is_placed_step_by_step(page: Page, served: Served) -> None:
    await page.goto("/")
    await page.get_by_label("Your message").fill(served.order())
    await page.keyboard.press("Enter")
    await expect(page.locator(".answer")).to_contain_text("Say yes to place the order")
    await expect(page.get_by_label("Your message")).to_be_focused()
    await page.get_by_label("Your message").fill("yes")
    await page.get_by_role("button", name="Send").click()
    await expect(page.locator(".track .end")).to_have_text("Committed")
    await expect(page.locator(".step .node.finished")).to_have_count(8)
    await expect(page.locator(".pivot")).to_have_text("Point of no return")
    assert len(await served.world.active_effects()) > 0


async def test_an_edit_undoes_the_order_and_places_the_corrected_one(
    page: Page, served: Served, tmp_path: Path
) -> None:
    async def photograph(name: str, part: str) -> None:
        for width in 1200, 360:
            await page.set_viewport_size({"width": width, "height": 900})
            assert await page.evaluate("document.documentElement.scrollWidth") == width
            await page.locator(part).last.scroll_into_view_if_needed()
            await page.screenshot(path=tmp_path / f"{name}-{width}.png")

    async def hosts() -> list[str]:
        return [host for host in ("rome", "paris") if host in str((await served.world.state()).dns.records)]

    await page.goto("/")
    await page.get_by_label("Your message").fill(ORDER.format("rome"))
    await page.keyboard.press("Enter")
    await page.get_by_role("button", name="Yes, place it").click()
    await expect(page.locator(".track .end")).to_have_text("Committed")

    await page.get_by_role("button", name="Edit").first.click()
    await expect(page.locator(".editing ol li").first).to_contain_text("Payment")
    await expect(page.locator(".editing .remains li")).to_contain_text("Confirmation e-mail")
    await page.get_by_label("Edited message").fill(ORDER.format("paris"))
    await photograph("edit", ".editing")
    assert await hosts() == ["rome"]
    await page.get_by_role("button", name="Undo and send").click()
    await expect(page.locator(".said")).to_have_text([ORDER.format("paris")])
    assert [effect.provider for effect in await served.world.active_effects() if effect.provider != "mail"] == []

    await page.get_by_role("button", name="Yes, place it").click()
    await expect(page.locator(".track .end")).to_have_text("Committed")
    assert (await hosts(), (await served.world.operations()).count("mail.send")) == (["paris"], 2)

    await served.world.fault("dns.unregister", "decline")
    await page.get_by_role("button", name="Regenerate").click()
    await expect(page.locator(".editing")).to_be_visible()
    await photograph("regenerate", ".editing")
    await page.get_by_role("button", name="Undo and send").click()
    await expect(page.locator(".turns > .remains").last).to_contain_text("Register domain route")
    # The order's reservation is not undone yet, so the very same one is refused, as it is under ``invoke``.
    await page.get_by_role("button", name="Yes, place it").click()
    await expect(page.locator(".answer").last).to_contain_text("may still be in effect. Reference")
    await photograph("remains", ".remains")
    assert (await hosts(), (await served.world.operations()).count("inventory.reserve")) == (["paris"], 2)


async def test_three_clicks_lead_to_a_rollback(page: Page, served: Served) -> None:
    await page.context.set_extra_http_headers({})
    await page.goto(f"/#token={TOKEN}")  # the link that the command prints

    await page.get_by_role("switch", name="DNS is down").click()
    await page.locator(".examples button").first.click()
    await page.get_by_role("button", name="Yes, place it").click()

    await expect(page.locator(".saga .badge")).to_have_text("Rolled back")
    await expect(page.locator(".held .some")).to_have_count(0)
    assert "payments.void" in await served.world.operations()
    assert await served.world.active_effects() == []


async def test_an_order_finishes_with_one_charge_after_a_lost_response(page: Page, served: Served) -> None:
    await page.goto("/")
    lost = page.get_by_role("switch", name="response is lost")

    await lost.click()
    await page.locator(".examples button").first.click()
    await page.get_by_role("button", name="Yes, place it").click()

    await expect(page.locator(".track .end")).to_have_text("Committed")
    await expect(lost).to_contain_text("1 call hit")
    assert (await served.world.operations()).count("payments.capture") == 1


async def test_the_start_page_stays_at_the_top_on_a_phone(page: Page, served: Served) -> None:
    await asyncio.gather(*(served.say("hello " * 40) for _ in range(6)))
    await page.set_viewport_size({"width": 360, "height": 640})
    await page.goto("/")

    await expect(page.locator(".recent li")).to_have_count(6)
    await expect(page.locator(".simulator")).to_be_visible()
    assert await page.evaluate("[scrollY, document.documentElement.scrollWidth]") == [0, 360]


@pytest.mark.gate
async def test_a_rollback_is_seen_in_reverse_order(page: Page, served: Served) -> None:
    await served.world.fault("dns.register", "http_503", retry_after_s=3600)
    for undo in ("cloud.delete_load_balancer", "cloud.terminate_cluster", "payments.void", "inventory.release"):
        await served.world.fault(undo, "slow", delay_s=0.2)
    await page.add_init_script(_RECORD_UNDOS)
    ticket = await served.say(served.order())
    await page.goto(f"/chat/{ticket.saga_id.partition('/')[0]}")
    await expect(page.locator(".saga .badge")).to_have_text("Rolled back")
    await expect(page.locator(".turn")).to_contain_text("dns.register")
    await expect(page.locator("[data-key=step-7] .do")).to_contain_text("a probe found no effect")
    await expect(page.locator("[data-key=step-2] .undo .name")).to_contain_text("Undone, verified")
    assert await page.evaluate("window.undone") == ["step-7", "step-6", "step-5", "step-4", "step-3", "step-2"]
    orders = [await page.locator(f"[data-key=step-{no}] .node.undo").inner_text() for no in range(2, 8)]
    assert orders == ["6", "5", "4", "3", "2", "1"]
    assert await served.world.active_effects() == []


async def test_only_turns_with_a_saga_link_to_one(page: Page, served: Served, tmp_path: Path) -> None:
    await page.goto("/")
    for number, text in enumerate(("hello", served.order(), "yes", served.order()), start=1):
        await page.get_by_label("Your message").fill(text)
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("button", name="Edit")).to_have_count(number)
    await served.world.fault("payments.authorize", "slow", delay_s=8)
    await page.get_by_role("button", name="Yes, place it").click()
    await expect(page.locator(".saga")).to_have_count(2)
    await page.get_by_role("button", name="Stop and undo").click()
    await expect(page.get_by_role("button", name="Edit")).to_have_count(5)

    await page.reload()

    await expect(page.locator(".answer")).to_have_count(5)
    await expect(page.locator(".saga .badge")).to_have_text(["Committed", "Rolled back"])
    await expect(page.get_by_role("link", name="Details")).to_have_count(2)
    await page.screenshot(path=tmp_path / "chat.png", full_page=True)
    await page.get_by_role("link", name="Details").last.click()
    await expect(page.locator(".head .badge")).to_have_text("Rolled back")


async def test_stop_undoes_a_running_order(page: Page, served: Served) -> None:
    await served.world.fault("dns.register", "slow", delay_s=8)
    ticket = await served.say(served.order())
    await page.goto(f"/chat/{ticket.saga_id.partition('/')[0]}")
    await expect(page.locator("[data-key=step-7]")).to_be_visible()
    await page.get_by_role("button", name="Stop and undo").click()
    await expect(page.locator(".saga .badge")).to_have_text("Rolled back")
    assert await served.world.active_effects() == []


@pytest.mark.gate
async def test_who_sent_a_message_can_not_approve_its_calls(page: Page, served: Served) -> None:
    async with with_policy(served, Policy(approvals={"capture_payment": "always"}, four_eyes=True)) as strict:
        await order_with_four_eyes(page, strict)


async def order_with_four_eyes(page: Page, served: Served) -> None:
    session = (await served.say("hello")).saga_id.partition("/")[0]
    await page.goto(f"{served.url}/chat/{session}")
    for text in (served.order(), "yes"):
        await page.get_by_label("Your message").fill(text)
        await page.keyboard.press("Enter")
        await expect(page.locator(".answer, .approval").last).to_contain_text("Say yes" if text != "yes" else "capture")
    await expect(page.locator(".approval")).to_contain_text("another person must approve it")
    await expect(page.get_by_role("button", name="Approve")).to_have_count(0)
    (waiting,) = [one for one in (await pending_approvals(served.client)).requests if one.id.startswith(session)]
    with pytest.raises(NotApprovable, match="another person"):
        await decide_approval(served.client, waiting.id, granted=True, by="owner")
    await decide_approval(served.client, waiting.id, granted=True, by="grace")
    await expect(page.locator(".track .end")).to_have_text("Committed")
    await page.get_by_role("link", name="Details").click()
    await expect(page.locator(".audit .entries")).to_contain_text("message by customer:owner")
    await expect(page.locator(".audit .entries")).to_contain_text("approval by operator:grace")


async def test_a_message_can_be_written_while_the_conversation_loads(page: Page, served: Served) -> None:
    session = (await served.say("hello")).saga_id.partition("/")[0]
    written = asyncio.Event()

    async def when_written(route: Route) -> None:
        await written.wait()
        await route.continue_()

    await page.route("**/api/live*", when_written)
    await page.goto(f"/chat/{session}")
    await page.get_by_label("Your message").fill(served.order())
    written.set()
    await expect(page.locator(".answer")).to_be_visible()

    await page.keyboard.press("Enter")

    await expect(page.locator(".answer").last).to_contain_text("Say yes")


async def test_a_residual_is_undone_again(page: Page, served: Served) -> None:
    await served.world.fault("dns.register", "decline")
    await served.world.fault("cloud.terminate_cluster", "decline")
    ticket = await served.say(served.order())
    await page.goto("/residuals")
    left = page.locator(f"[data-key='{ticket.saga_id}']")
    await expect(left).to_contain_text("Provision cluster")
    assert [effect.provider for effect in await served.world.active_effects()] == ["inventory", "cloud"]
    await expect(page.locator("#header a[href='/residuals'] b")).to_be_visible()
    await served.world.clear_faults()
    await left.get_by_role("button", name="Undo again").click()
    await expect(left).to_have_count(0)
    assert await served.world.active_effects() == []


@pytest.mark.gate
async def test_a_committed_saga_is_revoked(page: Page, served: Served) -> None:
    ticket = await served.say(served.order())
    await page.goto(f"/sagas/{ticket.saga_id}")
    await page.get_by_role("button", name="Revoke this order").click()
    await expect(page.locator(".prospects li").first).to_contain_text("Can't be undone")
    await page.get_by_role("button", name="Revoke 1 order").click()
    await expect(page.get_by_role("heading", name="Report")).to_be_visible()
    await page.locator(".prospects a").click()
    await expect(page.locator(".head .badge")).to_have_text("Revoked")
    await expect(page.get_by_text("Not undone: Send confirmation")).to_be_visible()
    await expect(page.locator("[data-key=step-2] .undo.done")).to_contain_text("Undone")
    assert {effect.provider for effect in await served.world.active_effects()} == {"mail"}
    await expect(page.locator(".audit .badge").first).to_have_text("Signature valid")


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("width", [375, 1200])
async def test_a_batch_is_previewed_and_revoked(page: Page, served: Served, width: int, tmp_path: Path) -> None:
    async def look(name: str) -> None:
        assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
        assert Findings.model_validate((await Axe().run(page)).response).violations == []
        await page.screenshot(path=tmp_path / f"{name}.png", full_page=True)

    await page.set_viewport_size({"width": width, "height": 740})
    lines = "\n".join(json.dumps({"id": line, "text": served.order()}) for line in ("l1", "l2"))
    await page.goto("/batches")
    file = FilePayload(name=f"{uuid.uuid4().hex[:8]}.jsonl", mimeType="text/plain", buffer=lines.encode())
    await page.get_by_label("New batch").set_input_files(file)
    await page.get_by_role("button", name="Run 2 lines").click()
    await page.wait_for_url("**/batches/*")
    await expect(page.locator(".legend")).to_contain_text("2 committed")
    placed = await served.world.active_effects()

    await page.get_by_role("button", name="Revoke this batch").click()
    await expect(page.locator(".prospects")).to_have_count(2)
    await look("preview")
    assert await served.world.active_effects() == placed
    await page.get_by_role("button", name="Revoke 2 orders").click()
    await expect(page.get_by_role("heading", name="Report")).to_be_visible()
    await look("report")

    assert {effect.provider for effect in await served.world.active_effects()} == {"mail"}
    table = await page.request.get(await page.get_by_role("link", name="Download").get_attribute("href") or "")
    assert "partly_compensated" in await table.text()


async def test_a_workbook_is_run_extended_and_downloaded_with_its_result(
    page: Page, served: Served, tmp_path: Path
) -> None:
    orders = [[f"#{uuid.uuid4().hex[:8]}", served.order()] for _ in range(2)]

    async def upload(rows: list[list[str]]) -> None:
        content = as_xlsx([["Orders of January"], ["Order No", "Wish"], *rows])
        await page.goto("/batches")
        await page.get_by_label("New batch").set_input_files(
            FilePayload(name="заказы.xlsx", mimeType="", buffer=content)
        )
        await expect(page.locator(".upload")).to_contain_text("no row has the columns 'text'")
        await page.get_by_label("Request, unless").fill("{Wish}")
        await page.get_by_label("Id, unless").fill("{Order No}")
        await page.keyboard.press("Enter")
        await expect(page.locator(".upload .fields")).to_contain_text(rows[0][1])

    await upload(orders[:1])
    await page.get_by_role("button", name="Run 1 line").click()
    await page.wait_for_url("**/batches/*")
    await expect(page.locator(".legend")).to_contain_text("1 committed")
    await upload(orders)
    await expect(page.locator(".upload")).to_contain_text("also has 1 line of this file")
    assert Findings.model_validate((await Axe().run(page)).response).violations == []
    await page.screenshot(path=tmp_path / "choice.png", full_page=True)
    await page.get_by_role("button", name="Continue that batch").click()
    await page.get_by_role("button", name="Run 1 line").click()
    await page.wait_for_url("**/batches/*")
    await expect(page.locator(".legend")).to_contain_text("2 committed")
    await expect(page.get_by_role("heading", name="заказы.xlsx")).to_be_visible()
    await page.screenshot(path=tmp_path / "batch.png", full_page=True)

    result = await page.request.get(await page.get_by_role("link", name="CSV").get_attribute("href") or "")
    assert [row[:3] for row in csv.reader((await result.text()).splitlines()[1:])] == [
        [*row, "committed"] for row in orders
    ]
    assert [entry.operation for entry in await served.world.ledger()].count("payments.capture") == 2


@pytest.mark.gate
async def test_a_batch_is_uploaded_checked_and_watched(page: Page, served: Served) -> None:
    async def upload(content: str) -> None:
        file = FilePayload(name=f"{uuid.uuid4().hex[:8]}.jsonl", mimeType="text/plain", buffer=content.encode())
        await page.get_by_label("New batch").set_input_files(file)

    additions = {"l1": "", "l2": ", card tok_decline", "l3": " please" * 100}
    lines = "\n".join(json.dumps({"id": id_, "text": served.order() + more}) for id_, more in additions.items())
    await page.goto("/batches")
    await upload(lines + '\n{"text": "#REF!"}')
    await expect(page.locator(".upload")).to_contain_text("1 invalid line")
    await upload(lines)
    await expect(page.locator(".upload")).to_contain_text("Valid")
    assert await served.world.ledger() == []
    await page.get_by_role("button", name="Run 3 lines").click()
    # Until then the page lists the batches of other tests, each with a legend.
    await page.wait_for_url("**/batches/*")
    await expect(page.locator(".legend")).to_contain_text("3 of 3 lines ended")
    await expect(page.locator(".legend")).to_contain_text("2 committed")
    await expect(page.locator("[data-key=l2] .badge")).to_have_text("Rolled back")
    await expect(page.get_by_text("Calls that failed")).to_be_visible()
    for width in (375, 1200):
        await page.set_viewport_size({"width": width, "height": 740})
        assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth"), width


@pytest.mark.parametrize("size", [(360, 740), (1200, 800)])
async def test_the_end_of_a_conversation_is_above_the_composer(
    page: Page, served: Served, size: tuple[int, int]
) -> None:
    await page.set_viewport_size({"width": size[0], "height": size[1]})
    ticket = await served.say(served.order())
    await page.goto(f"/chat/{ticket.saga_id.partition('/')[0]}")
    await expect(page.locator(".answer")).to_contain_text("Placed")
    await page.evaluate("scrollTo(0, document.body.scrollHeight)")
    assert await page.evaluate(_GAP) > 0

    await page.evaluate("scrollTo(0, 0)")
    await page.get_by_label("Your message").fill("hello")
    await page.keyboard.press("Enter")
    await expect(page.locator(".answer")).to_have_count(2)
    # Not `page.wait_for_function`: it polls with `eval`, which the page's Content Security Policy forbids.
    await until(lambda: page.evaluate(f"{_GAP} > 0"))


async def test_a_hostile_text_is_only_text(page: Page, served: Served, script: Callable[..., str]) -> None:
    hostile = "![a](/a.png)<script>window.hacked = 1</script><img src=x onerror='window.hacked = 2'>\x1b[31mred\u202e"
    ticket = await served.say(hostile, model=script(ScriptStep(say=hostile)))
    await page.goto(f"/chat/{ticket.saga_id.partition('/')[0]}")
    await expect(page.locator(".answer")).to_contain_text("<script>window.hacked = 1</script>")
    await expect(page.locator(".answer")).to_contain_text(r"\u001b[31mred\u202e")
    assert await page.evaluate("window.hacked") is None
    assert await page.locator("main img, main script").count() == 0


async def test_a_page_catches_up_after_every_interruption(
    page: Page, served: Served, world: WorldUnderTest, page_valkey: RedisServer
) -> None:
    """The page is reloaded, Redis is flushed and the server is restarted, all in the middle of a turn."""
    await world.fault("cloud.create_cluster", "slow", delay_s=4)
    async with serve(served.site) as url:
        port = int(url.rpartition(":")[2])
        ticket = await served.say(served.order())
        await page.goto(f"{url}/chat/{ticket.saga_id.partition('/')[0]}")
        await expect(page.locator("[data-key=step-4]")).to_be_visible()
        await page.reload()
        await expect(page.locator("[data-key=step-4]")).to_be_visible()
        async with Redis(host="127.0.0.1", port=page_valkey.port) as redis:
            await redis.flushall()
    await expect(page.get_by_role("alert")).to_contain_text("catches up")
    async with serve(served.site, port):
        await expect(page.locator(".track .end")).to_have_text("Committed")
        await expect(page.get_by_role("alert")).to_be_hidden()
        assert await page.locator(".step").count() == 9


async def test_pages_are_accessible_and_fit_a_phone(browser: Browser, served: Served, full: bool) -> None:
    await served.world.fault("dns.register", "http_503", retry_after_s=3600)
    await served.world.fault("cloud.terminate_cluster", "decline")
    ticket = await served.say(served.order())
    asking = order_desk(Policy(approvals={"reserve_stock": "always"}))
    await served.say(served.order(), graph=asking)
    context = await browser.new_context(
        base_url=served.url,
        extra_http_headers=HEADERS,
        reduced_motion="reduce",
        viewport={"width": 360, "height": 740},
        bypass_csp=True,  # axe evaluates its script
    )
    context.set_default_timeout(DEADLINE)
    page = await context.new_page()
    session = ticket.saga_id.partition("/")[0]
    # An analysis takes a second, so the sample has the pages in one theme and the other by turns.
    themes = cycle(THEMES)
    for path, ready in {
        "/": ".examples",
        f"/chat/{session}": ".turn",
        "/sagas": ".list",
        f"/sagas/{ticket.saga_id}": ".turn",
        "/approvals": ".approval",
        "/residuals": ".residual",
        "/batches": ".empty, .card",
    }.items():
        await page.goto(path)
        await page.locator(ready).first.wait_for()
        for theme in THEMES if full else (next(themes),):
            await page.emulate_media(color_scheme=theme)
            violations = Findings.model_validate((await Axe().run(page)).response).violations
            assert [rule.id for rule in violations if rule.impact in {"serious", "critical"}] == [], (path, theme)
        await page.locator(".residual > p").evaluate_all("all => all.forEach((one) => one.append('x'.repeat(200)))")
        assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path
    await context.close()
