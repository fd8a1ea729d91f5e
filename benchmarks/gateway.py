"""What a call through the MCP gateway costs, compared with the same step in a plan.

``python -m benchmarks.gateway``. Both run on the same worker and call the same MCP server, in turn, so that the load of
the machine affects both alike.
"""

import asyncio
import statistics
import tempfile
import time
from pathlib import Path

from countermand import Plan, PlannedSaga, PlannedStep
from countermand.testing import temporal_local
from tests.support.mcp.gateways import open_gateway, open_store

ROUNDS, CALLS = 15, 10


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder, open_store(Path(folder, "store")) as (_, url):
        config: dict[str, object] = {"servers": {"store": {"url": url}}}
        async with temporal_local() as temporal, open_gateway(temporal, Path(folder, "state"), config) as gateway:
            plan = Plan(steps=(PlannedStep(tool="store/held", args={"arguments": {}}),) * CALLS)
            planned: list[float] = []
            called: list[float] = []
            async with gateway.connect() as client:
                for number in range(ROUNDS):
                    began = time.perf_counter()
                    await gateway.temporal.execute_workflow(
                        PlannedSaga.run, plan, id=f"plan-{number}", task_queue=gateway.queue
                    )
                    planned.append((time.perf_counter() - began) / CALLS)
                    await client.call_tool("begin")
                    began = time.perf_counter()
                    for _ in range(CALLS):
                        await client.call_tool("held")
                    called.append((time.perf_counter() - began) / CALLS)
                    await client.call_tool("commit")
    ratios = sorted(call / step for call, step in zip(called, planned, strict=True))
    print(f"a step in a plan:        {statistics.median(planned) * 1000:6.1f} ms")
    print(f"a call of the gateway:   {statistics.median(called) * 1000:6.1f} ms")
    print(f"ratio of each pair:      {statistics.median(ratios):6.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")


if __name__ == "__main__":
    asyncio.run(main())
