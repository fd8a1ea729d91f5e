"""``make test-network``: 100 orders without keys, whose packets are lost for 5 to 120 seconds.

A client that times out closes its socket, but Linux goes on retransmitting the request. The judge is the provider's
list of all charges that it has made, so a duplicate counts even if it is refunded.
"""

import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

from countermand.testing.servers import until
from tests.network.namespaces import PROVIDER_NETWORK, network
from tests.network.outages import OUTAGES

BATCH_DEADLINE = {"COUNTERMAND_RECOVERY_SECONDS": "900"}


class Result(NamedTuple):
    """``delays`` has the seconds by which requests have landed after their client had given up."""

    endings: Counter[str]
    charges: Counter[str]
    delays: list[float]


async def place_orders(folder: Path, settings: dict[str, str]) -> Result:
    """Run the application with these settings only, and wait until no request is under way."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COUNTERMAND_")}
    environment |= settings | {"COUNTERMAND_STATE_FOLDER": str(folder)}
    with network() as (client, router, provider):
        for outage in OUTAGES.values():
            client.shell(f"ip route add {outage.address} via 10.1.0.1 rto_min {outage.first_retransmission}ms")

        async def is_listening() -> bool:
            return bool(provider.shell("ss --no-header --tcp --listening"))

        async def has_drained() -> bool:
            return not client.shell(f"ss --no-header --tcp state fin-wait-1 dst {PROVIDER_NETWORK}")

        order = [*client.enter, sys.executable, "-m", "tests.network.application", str(router.pid)]
        with provider.start(sys.executable, "-m", "tests.network.provider") as server:
            await until(is_listening)
            seen = json.loads(await asyncio.to_thread(subprocess.check_output, order, env=environment))
            await until(has_drained, within=timedelta(minutes=5))
            landings = [json.loads(line) for line in server.communicate()[0].splitlines()]

    gave_up = seen["gave_up"]
    delays = [each["at"] - gave_up[each["request"]] for each in landings if each["request"] in gave_up]
    delays = [delay for delay in delays if delay > 0]
    charges = Counter(each["order"] for each in landings)
    sys.stdout.write(
        f"\n{len(gave_up)} requests timed out. {len(delays)} landed later, by up to {max(delays, default=0):.0f} s. "
        f"{charges.total() - len(charges)} charges are duplicates.\n"
    )
    return Result(Counter(seen["endings"]), charges, delays)


async def test_each_order_is_charged_once(tmp_path: Path) -> None:
    result = await place_orders(tmp_path, BATCH_DEADLINE)

    assert result.charges == Counter(OUTAGES.keys())
    assert result.endings == {"committed": len(OUTAGES)}
    assert max(result.delays) > 60, "no request was late enough to test the wait"


async def test_orders_are_charged_twice_without_the_wait_for_retransmissions(tmp_path: Path) -> None:
    result = await place_orders(tmp_path, BATCH_DEADLINE | {"COUNTERMAND_RETRANSMISSION_SECONDS": "0"})

    assert max(result.charges.values()) > 1
