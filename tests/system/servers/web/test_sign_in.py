"""Customers and an approver, signed in by an OpenID Connect provider that is not ours."""

import asyncio
import time
import uuid
from collections.abc import Generator
from contextlib import AsyncExitStack

import httpx2
import pytest
import time_machine
from playwright.async_api import Browser, Page, expect

from countermand import Policy
from countermand.servers.access.control import AccessControl
from countermand.servers.access.oidc import IdentityProvider
from countermand.servers.access.users import RequestQuotas
from countermand.servers.web.sign_in import ROLE_SECONDS
from countermand.settings import Settings
from tests.support.servers.oidc_provider import oidc_provider
from tests.support.servers.web_servers import DEADLINE, ORDER, Served, with_policy

expect.set_options(timeout=DEADLINE)


@pytest.fixture
def access() -> Generator[AccessControl]:
    tenant, roles = f"acme-{uuid.uuid4().hex[:8]}", {"ada": "customer", "bob": "customer", "grace": "approver"}
    with oidc_provider({name: {"role": role, "tenant": tenant} for name, role in roles.items()}) as issuer:
        settings = Settings(oidc_issuer=issuer)
        yield AccessControl({}, RequestQuotas(settings.requests_per_minute), IdentityProvider(settings, "a secret"))


async def test_two_customers_order_at_once_and_see_only_their_own(
    browser: Browser, served: Served, access: AccessControl
) -> None:
    async def signed_in(name: str) -> Page:
        context = await stack.enter_async_context(await browser.new_context(base_url=shop.url, reduced_motion="reduce"))
        context.set_default_timeout(DEADLINE)
        await context.route("https://**", lambda route: route.abort())  # the provider's style sheet
        page = await context.new_page()
        await page.goto("/")
        await page.get_by_role("button", name="Sign in with your account").click()
        await page.get_by_role("button", name=name).first.click()
        await expect(page.locator(".user")).to_contain_text(name)
        return page

    async def order(page: Page, name: str) -> None:
        await page.get_by_label("Your message").fill(ORDER.format(name))
        await page.keyboard.press("Enter")
        await page.get_by_role("button", name="Yes, place it").click()
        await expect(page.locator(".approval")).to_be_visible()
        await expect(page.get_by_role("button", name="Approve")).to_have_count(0)
        await expect(page.locator("#header li")).to_have_text(["Chat", "Orders"])

    async with (
        with_policy(served, Policy(approvals={"capture_payment": "always"}), access) as shop,
        AsyncExitStack() as stack,
    ):
        ada, bob, grace = [await signed_in(name) for name in ("ada", "bob", "grace")]
        await asyncio.gather(order(ada, "ada"), order(bob, "bob"))

        await expect(grace.locator(".approval")).to_have_count(2)
        await expect(grace.locator("#header b")).to_have_text("2 waiting")
        assert "payments.capture" not in await served.world.operations()
        await grace.locator(".approval", has_text="ada.example.dev").get_by_role("button", name="Approve").click()
        await expect(grace.locator(".approval")).to_have_count(1)
        await grace.locator(".approval", has_text="bob.example.dev").get_by_role("button", name="Refuse").click()
        await expect(ada.locator(".saga .badge")).to_have_text("Committed")
        await expect(bob.locator(".saga .badge")).to_have_text("Rolled back")
        assert (await served.world.operations()).count("payments.capture") == 1

        await bob.goto(await ada.get_by_role("link", name="Details").get_attribute("href") or "")
        await expect(bob.locator("main")).to_contain_text("not found")
        for page, names in ((ada, {"ada"}), (bob, {"bob"}), (grace, {"ada", "bob"})):
            await page.get_by_role("link", name="Orders").click()
            await expect(page.locator(".orders tbody tr")).to_have_count(len(names))
            for name in names:
                await expect(page.locator(".orders")).to_contain_text(f"{name}.example.dev")
        await expect(grace.locator(".tile strong")).to_have_text(["0", "1", "1", "0"])

        await ada.get_by_role("button", name="Sign out").click()
        await expect(ada.locator(".login")).to_be_visible()


@pytest.mark.gate
async def test_a_sign_in_works_once_and_only_in_the_browser_that_began_it(
    served: Served, access: AccessControl
) -> None:
    async with (
        with_policy(served, Policy(), access) as shop,
        httpx2.AsyncClient() as bob,
        httpx2.AsyncClient() as victim,
    ):
        await victim.get(f"{shop.url}/auth/login")
        form = (await bob.get(f"{shop.url}/auth/login")).headers["location"]
        callback = (await bob.post(form, data={"sub": "bob"})).headers["location"]

        assert "code_challenge_method=S256" in form
        assert [(await browser.get(callback)).status_code for browser in (victim, bob, bob)] == [401, 303, 401]
        assert [(await browser.get(f"{shop.url}/api/me")).status_code for browser in (victim, bob)] == [401, 200]


@pytest.mark.parametrize(("later", "role"), [("approver", "approver"), ("viewer", "viewer"), (None, None)])
async def test_a_page_has_the_role_that_its_user_had_within_the_last_five_minutes(
    browser: Browser, served: Served, access: AccessControl, later: str | None, role: str | None
) -> None:
    async with with_policy(served, Policy(), access) as shop, await browser.new_context(base_url=shop.url) as context:
        await context.route("https://**", lambda route: route.abort())  # the provider's style sheet
        page = await context.new_page()
        await page.goto("/")
        await page.get_by_role("button", name="Sign in with your account").click()
        await page.wait_for_url("**/authorize?*")
        issuer = page.url.partition("/oauth2")[0]
        await page.get_by_role("button", name="grace").first.click()
        await expect(page.locator(".user")).to_contain_text("approver")
        await context.request.put(f"{issuer}/users/grace", data={"role": later})
        old_cookies = {cookie["name"]: cookie["value"] for cookie in await context.cookies(shop.url)}

        with time_machine.travel(time.time() + ROLE_SECONDS):
            async with httpx2.AsyncClient(cookies=old_cookies) as without_renewal:
                assert (await without_renewal.get(f"{shop.url}/api/audit")).status_code == 401
            await page.reload()
            await expect(page.locator(".user" if role else ".login")).to_contain_text(role or "Sign in")


async def test_a_session_that_was_signed_out_is_not_renewed(served: Served, access: AccessControl) -> None:
    async with with_policy(served, Policy(), access) as shop, httpx2.AsyncClient(base_url=shop.url) as bob:
        form = (await bob.get("/auth/login")).headers["location"]
        await bob.get((await bob.post(form, data={"sub": "bob"})).headers["location"])
        assert (await bob.post("/api/login/renew")).status_code == 200

        async with httpx2.AsyncClient(base_url=shop.url, cookies=dict(bob.cookies)) as copy:
            await bob.post("/api/logout")
            assert (await copy.post("/api/login/renew")).status_code == 401
