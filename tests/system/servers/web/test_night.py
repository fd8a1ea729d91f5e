"""A night of orders, and the morning after: each figure on each page equals the providers' ledger.

With ``--full``, the night has 200 orders.
"""

import asyncio
import csv
import json
import sys
import uuid
from collections import Counter
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlencode

import pytest
from playwright.async_api import Locator, Page, expect

from countermand import Policy, Principal
from countermand.agents.batch import client as batches
from countermand.agents.batch.batch_file import read_batch
from countermand.agents.batch.launch import start_file
from countermand.agents.batch.state import BatchSettings
from countermand.agents.batch.templates import Wording
from countermand.saga.audit.keys import KEYRING_FILE
from countermand.saga.model.ids import queue_of_batches, short_reference
from countermand.saga.model.policy import in_major_units
from countermand.testing import until
from tests.support.commands import Commands
from tests.support.servers.callers import access_for, bearer
from tests.support.servers.web_servers import DEADLINE, Served, with_policy
from tests.system.servers.web.screens import look

expect.set_options(timeout=DEADLINE)

VERIFIER = Path(__file__).parents[4] / "examples/verify_audit.py"
ROWS = ".orders tbody tr"


@dataclass(frozen=True)
class Night:
    """How many orders have each fate. ``stuck`` of those that ``fail_at_dns`` can't delete their clusters."""

    placed: int
    declined: int
    empty: int
    fail_at_dns: int
    stuck: int
    waiting: int
    revoked: int


SHORT = Night(placed=1, declined=1, empty=1, fail_at_dns=3, stuck=2, waiting=1, revoked=2)
FULL = Night(placed=126, declined=20, empty=6, fail_at_dns=24, stuck=16, waiting=12, revoked=12)


@dataclass
class Morning:
    """An operator's window on a tenant of its own."""

    page: Page
    served: Served
    tenant: str
    folder: Path
    customers: dict[str, str] = field(default_factory=dict)

    async def start(self, title: str, orders: int, *, empty: int = 0, policy: Policy | None = None) -> str:
        """Start a batch, and remember the saga of each customer's address."""
        batch, chat = f"b{uuid.uuid4().hex[:8]}", self.served.site.template
        lines = [{"id": f"question-{no}", "text": "hello", "user": "bob"} for no in range(empty)]
        for no in range(orders):
            name = f"c{uuid.uuid4().hex[:8]}"
            self.customers[f"{name}@example.com"] = f"{batch}/order-{no}"
            plan = ("small", "medium")[no % 2]
            text = f"a {plan} environment in eu-west for {name}@example.com at {name}.example.dev"
            lines.append({"id": f"order-{no}", "text": text, "user": "ada" if no == 0 else name})
        file = read_batch(
            "\n".join(map(json.dumps, lines)).encode(), Wording(templates={"user": "{user}"}), name="orders.jsonl"
        )
        settings = BatchSettings(
            graph=chat.graph.model_copy(update={"policy": policy or Policy()}),
            model=chat.model,
            principal=Principal(tenant=self.tenant, user="olga"),
            title=title,
            concurrency=4,
            stop_after={"lines": 1000},
        )
        await start_file(chat.client, batch, file, settings, task_queue=queue_of_batches(chat.task_queue))
        return batch

    async def run(self, title: str, orders: int, *, empty: int = 0) -> str:
        batch = await self.start(title, orders, empty=empty)
        await batches.handle_of(self.served.client, batch).result()
        await self.served.world.clear_faults()
        return batch

    async def open(self, path: str, **parameters: str) -> None:
        await self.page.goto(f"{self.served.url}{path}?{urlencode(parameters)}".removesuffix("?"))

    async def found(self, text: str, caller: str = "operator-own") -> set[str]:
        address = f"{self.served.url}/api/sagas?{urlencode({'text': text, 'limit': 100})}"
        answer = await self.page.request.get(address, headers=bearer(caller))
        return {saga["id"] for saga in (await answer.json())["sagas"]}

    async def ledger(self) -> Counter[str]:
        """The provider's own sums."""
        sums = Counter()
        for payment in (await self.served.world.state()).payments.payments:
            sums.update(taken=payment.amount_captured, returned=payment.amount_refunded)
            sums.update(held=payment.amount if payment.status == "authorized" else 0)
        return sums

    async def shows_money(self, sums: Counter[str]) -> None:
        for kind in ("taken", "held", "returned", "owed", "in_doubt"):
            await expect(self.page.locator(f".sum[data-key={kind}] strong")).to_have_text(dollars(sums[kind]))

    async def shows_endings(self, **counts: int) -> None:
        for ending, count in counts.items():
            await expect(self.page.locator(f".tile[data-key={ending}] strong")).to_have_text(str(count))

    def cause(self, part: str, tool: str) -> Locator:
        return self.page.locator(f".causes [data-key={part}] li", has_text=tool)

    async def command(self, *arguments: str) -> tuple[int | None, str]:
        client = self.served.client
        environment = {
            "COUNTERMAND_TEMPORAL_HOST": client.service_client.config.target_host,
            "COUNTERMAND_NAMESPACE": client.namespace,
            "COUNTERMAND_ACCEPT_PLAIN_PAYLOADS": "true",
        }
        result = await Commands(self.folder, environment).run(*arguments)
        return result.code, result.out


def dollars(cents: int) -> str:
    return in_major_units(cents, "usd") if cents else "–"  # noqa: RUF001 - as the page has it


def orders(count: int) -> str:
    return f"{count} order{'' if count == 1 else 's'}"


@pytest.fixture
async def morning(page: Page, served: Served, tmp_path: Path) -> AsyncGenerator[Morning]:
    tenant = f"acme-{uuid.uuid4().hex[:8]}"
    await page.set_extra_http_headers(bearer("operator-own"))
    async with with_policy(served, Policy(), access_for(tenant)) as own:
        yield Morning(page, own, tenant, tmp_path)


@pytest.mark.timeout(3600)
async def test_the_morning_after(morning: Morning, *, full: bool) -> None:  # noqa: PLR0915 - one story
    night, page, world, folder = FULL if full else SHORT, morning.page, morning.served.world, morning.folder

    # The night.
    january = await morning.run("Заказы январь.csv", night.revoked)
    of_january = (await morning.ledger())["taken"]
    await world.fault("payments.authorize", "decline", times=night.declined)
    main = await morning.run("Night orders.csv", night.placed + night.declined, empty=night.empty)
    of_main = (await morning.ledger())["taken"] - of_january
    await world.fault("dns.register", "decline")
    await world.fault("cloud.terminate_cluster", "decline", times=night.stuck)
    await morning.run("dns.csv", night.fail_at_dns)
    approved = await morning.start("large.csv", night.waiting, policy=Policy(approvals={"capture_payment": "always"}))

    async def all_wait() -> bool:
        return len((await batches.status(morning.served.client, approved)).waits) == night.waiting

    await until(all_wait)

    # The overview, and the orders behind its figures.
    await morning.open("/sagas")
    await morning.shows_endings(
        open=night.waiting,
        committed=night.placed + night.revoked,
        compensated=night.declined + night.fail_at_dns - night.stuck,
        needs_attention=night.stuck,
        no_effect=night.empty,
    )
    assert (await morning.ledger())["held"] > 0
    await morning.shows_money(await morning.ledger())
    await expect(morning.cause("call", "Register domain route").get_by_role("link")).to_have_text(
        orders(night.fail_at_dns)
    )
    await expect(morning.cause("call", "Authorize payment").get_by_role("link")).to_have_text(orders(night.declined))
    await page.get_by_role("link", name="12 hours").click()
    await morning.cause("undo", "Provision cluster").get_by_role("link", name=orders(night.stuck)).click()
    await expect(page.locator(ROWS)).to_contain_text(["Undo of Provision cluster failed"] * night.stuck)
    await expect(page.locator(ROWS)).to_have_count(night.stuck)
    await look(page, folder / "one-cause")
    await page.get_by_role("link", name="All figures").click()
    await page.locator(".sum[data-key=held]").click()
    await expect(page.locator(f"{ROWS} .badge")).to_have_text(["Running"] * night.waiting)

    # The search.
    for address, saga in morning.customers.items():
        assert await morning.found(address) == {saga}
        assert await morning.found(short_reference(saga)) == {saga}
    assert await morning.found("Заказы январь") == {f"{january}/order-{no}" for no in range(night.revoked)}
    assert len(await morning.found("Night orders.csv")) == min(100, night.placed + night.declined + night.empty)
    assert len(await morning.found("Night orders.csv declined")) == night.declined
    assert len(await morning.found("declined")) == night.declined + night.fail_at_dns
    adas = {saga for saga in morning.customers.values() if saga.endswith("/order-0")}
    assert await morning.found("environment", "customer-own") == adas
    await morning.open("/sagas", text="question-0")
    await page.locator(f"{ROWS} a").click()
    await expect(page.locator(".guidance")).to_contain_text("It has changed nothing")
    await expect(page.locator(".guidance blockquote")).not_to_be_empty()
    await look(page, folder / "no-call")
    assert "It has changed nothing" in (await morning.command("saga", "show", f"{main}/question-0"))[1]

    # The batches.
    await morning.open(f"/batches/{main}")
    await morning.shows_money(Counter(taken=of_main))
    await expect(morning.cause("call", "Authorize payment")).to_contain_text(orders(night.declined))
    await expect(page.locator(".line-id").first).to_contain_text("question-0")
    await look(page, folder / "batch")
    await morning.open(f"/batches/{approved}")
    await expect(page.locator(".lines .badge")).to_have_text(["Waiting"] * night.waiting)
    await morning.shows_money(Counter(held=(await morning.ledger())["held"]))
    await look(page, folder / "waiting-batch")

    # The audit log, while sagas need attention.
    (folder / "audit.jsonl").write_bytes(
        await (await page.request.get(f"{morning.served.url}/api/audit", headers=bearer("operator-own"))).body()
    )
    verifier = await asyncio.create_subprocess_exec(
        sys.executable, VERIFIER, folder / "audit.jsonl", folder / KEYRING_FILE, stdout=asyncio.subprocess.PIPE
    )
    summary = (await verifier.communicate())[0].decode()
    size = summary.split()[0]
    assert summary == f"{size} of the log's {size} receipts, 0 faults\n"

    # A revocation while the cloud is down.
    await morning.open(f"/batches/{january}")
    await page.get_by_role("button", name="Revoke this batch").click()
    await expect(page.get_by_role("heading", name="Preview")).to_be_visible()
    await world.fault("cloud.terminate_cluster", "http_503")
    await page.get_by_role("button", name=f"Revoke {orders(night.revoked)}").click()
    begun = min(night.revoked, 8)
    await expect(page.locator(".causes", has_text="What it waits for")).to_contain_text(orders(begun))
    await expect(page.locator(".figures")).to_contain_text(
        f"Money returned{dollars((await morning.ledger())['returned'])}"
    )
    await expect(page.locator(".legend")).to_contain_text(f"{begun} under way")
    await look(page, folder / "revoking")
    await world.clear_faults()
    await world.fault("cloud.terminate_cluster", "decline")
    await expect(page.get_by_role("heading", name="Report")).to_be_visible()

    # Its report is found again.
    await morning.open("/sagas")
    await page.get_by_role("link", name="Revocations").click()
    await expect(page.locator(".cards .badge")).to_have_text(["Finished"])
    await look(page, folder / "revocations")
    await page.get_by_role("link", name=orders(night.revoked)).click()
    assert (await morning.ledger())["returned"] == of_january
    await expect(page.locator(".figures")).to_contain_text(f"Money returned{dollars(of_january)}")
    await expect(page.locator(".causes")).to_contain_text("declined")
    await look(page, folder / "report")

    # An order whose refund fails.
    await world.fault("payments.refund", "decline")
    await morning.open("/sagas", batch=main, ending="committed")
    await page.locator(f"{ROWS} a").first.click()
    await page.get_by_role("button", name="Revoke this order").click()
    await page.get_by_role("button", name="Revoke 1 order").click()
    await expect(page.get_by_role("heading", name="Report")).to_be_visible()
    link = await page.get_by_role("link", name="Download").get_attribute("href")
    table = await page.request.get(f"{morning.served.url}{link}", headers=bearer("operator-own"))
    rows = [*csv.DictReader((await table.text()).splitlines())]
    keys = {row["saga"] for row in rows}
    (refund,) = [row for row in rows if row["call"].startswith("capture_payment")]
    payment_id = refund["call"].split("'")[1]
    (owed,) = [each.amount_captured for each in (await world.state()).payments.payments if each.id == payment_id]
    assert (len(keys), rows[0]["owed"], rows[0]["returned"], "declined" in refund["failure"]) == (
        1,
        dollars(owed),
        "",
        True,
    )
    await expect(page.locator(".figures")).to_contain_text(f"Still owed{dollars(owed)}")
    await morning.open("/sagas")
    sums = await morning.ledger() + Counter(owed=owed)
    await morning.shows_money(sums)
    await look(page, folder / "overview")

    # The command line has the same figures.
    assert dollars(owed) in (await morning.command("saga", "overview", "--tenant", morning.tenant))[1]
    overview = json.loads((await morning.command("saga", "overview", "--tenant", morning.tenant, "--json"))[1])
    assert {kind: amounts["usd"] for kind, amounts in overview["money"].items() if amounts} == sums
    listed = await morning.command("saga", "list", "--money", "owed", "--tenant", morning.tenant, "--json")
    assert {saga["id"] for saga in json.loads(listed[1])} == keys
    assert len(json.loads((await morning.command("saga", "revocations", "--tenant", morning.tenant, "--json"))[1])) == 2

    # After the outage, one decision for each cause.
    await world.clear_faults()
    await morning.open("/residuals")
    clusters = morning.cause("undo", "Provision cluster")
    await expect(clusters).to_contain_text(orders(night.stuck + night.revoked))
    await look(page, folder / "needs-attention")
    before = await world.ledger()
    await clusters.get_by_role("link", name="Undo all again").click()
    await expect(page.locator(ROWS)).to_have_count(night.stuck + night.revoked)
    assert await world.ledger() == before
    await look(page, folder / "retry-preview")
    await page.get_by_role("button", name="again").click()
    await expect(page.locator(f"{ROWS} .badge")).to_have_text(["Undone"] * (night.stuck + night.revoked))
    await look(page, folder / "retried")
    assert (await morning.ledger())["returned"] == of_january

    (refunds,) = [cause["id"] for cause in overview["failures"] if cause["tool"] == "capture_payment"]
    assert (await morning.command("saga", "retry", refunds, "--dry-run"))[0] == 0
    assert (await morning.ledger())["returned"] == of_january
    assert (await morning.command("saga", "retry", refunds, "--yes"))[0] == 0
    assert (await morning.ledger())["returned"] == of_january + owed
    await morning.open("/sagas")
    await morning.shows_money(await morning.ledger())
    standing = Counter(effect.kind for effect in await world.active_effects())
    assert standing["cluster"] == night.placed - 1 + night.waiting

    await batches.cancel(morning.served.client, approved, "the night is over")
    await morning.shows_endings(open=0)
    await morning.shows_money(await morning.ledger())
