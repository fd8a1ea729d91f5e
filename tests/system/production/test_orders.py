"""Orders under the production profile, judged by the provider's ledger."""

import asyncio
import json
import sys
import time
from collections import Counter
from datetime import timedelta
from itertools import product
from pathlib import Path

from countermand.testing.servers import servers_group, until
from tests.support.commands import Commands
from tests.support.servers.production import production_profile


async def run_shop(commands: Commands, argument: str) -> str:
    shop = await asyncio.create_subprocess_exec(
        *(sys.executable, Path(__file__).with_name("shop_app.py"), argument),
        cwd=commands.folder.parent,
        env=commands.variables(),
        stdout=asyncio.subprocess.PIPE,
        process_group=servers_group(),
    )
    output, _ = await shop.communicate()
    assert shop.returncode == 0
    return output.decode()


def ledger_in(folder: Path) -> list[str]:
    ledger = folder / "ledger"
    return ledger.read_text().splitlines() if ledger.exists() else []


async def test_orders_through_every_entry_point_commit_once_despite_a_failover(tmp_path: Path, full: bool) -> None:
    each = 200 if full else 67
    orders = [f"{entry}-{number}" for entry, number in product(("wrap", "chat", "batch"), range(each))]

    async with production_profile(tmp_path) as production:
        commands = production.commands
        assert (await commands.run("admin", "setup")).code == 0
        shop = asyncio.create_task(run_shop(commands, str(each)))

        async def is_under_way() -> bool:
            return len(ledger_in(tmp_path)) >= each or shop.done()

        await until(is_under_way, within=timedelta(minutes=4))
        await production.database.fail_over()
        endings = (await shop).split()
        recorded = await commands.run("saga", "list", "--tool=charge", "--limit=1000", "--json")
        audit = await commands.run("audit", "verify")

    assert Counter(ledger_in(tmp_path)) == {f"{tool} {order}": 1 for tool in ("reserve", "charge") for order in orders}
    assert Counter(endings) == {"committed": len(orders)}
    assert len(json.loads(recorded.out)) == len(orders)
    assert audit.code == 0, audit


async def test_concurrent_chats_each_place_their_order_once(tmp_path: Path, full: bool) -> None:
    chats = 200 if full else 40
    async with production_profile(tmp_path) as production:
        endings = (await run_shop(production.commands, f"chats:{chats}")).split()

    expected = {f"{tool} chat-{number}": 1 for tool in ("reserve", "charge") for number in range(chats)}
    assert Counter(ledger_in(tmp_path)) == expected
    assert Counter(endings) == {"no_effect,committed": chats}


async def test_the_last_order_is_undone_although_the_clock_is_behind(tmp_path: Path) -> None:
    async with production_profile(tmp_path) as production:
        its_time = float(await run_shop(production.commands, "undo"))

    assert its_time < time.time() - 80
    assert ledger_in(tmp_path)[4:] == ["undo charge hotel", "undo reserve hotel"]
