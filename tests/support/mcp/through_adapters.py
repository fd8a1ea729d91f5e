"""Charges the shop at a URL through ``langchain-mcp-adapters``, which needs an environment of its own.

Prints the state of each saga and the outcome of its step.
"""

import asyncio
import sys

from langchain.agents import create_agent
from langchain_core.tools import ToolException
from langchain_mcp_adapters.client import MultiServerMCPClient

from countermand import Call, Countermand, SagaRolledBack, compensable
from countermand.testing import ScriptedModel
from countermand.tools import call_tool


async def main(url: str) -> None:
    client = MultiServerMCPClient({"shop": {"transport": "http", "url": url}})
    tools = {tool.name: tool for tool in await client.get_tools()}
    sagas = Countermand()

    async def refund(call: Call) -> object:
        return await call_tool(tools["refund_charge"], original_key=call.key, idempotency_key=call.undo_key)

    for name, amount, refusals in (("charge", 5, ()), ("charge_in_words", 5000, (ToolException,))):
        # The shop loses three responses. A fourth attempt would get one, and so hide how the error is classified.
        declare = compensable(
            success=lambda call: "pay-" in str(call.result),
            undo=refund,
            undo_success=lambda call: "effective" in call.undo_result,
            undo_by="fenced_key",
            max_attempts=3,
            refusals=refusals,
        )
        charge = declare(tools[name])
        agent = create_agent(ScriptedModel.calling(name, {"amount": amount}), [charge])
        try:
            async with sagas.transaction():
                await sagas.wrap(agent).ainvoke({"messages": [{"role": "user", "content": "Go"}]})
                raise LookupError
        except SagaRolledBack as rolled_back:
            print(rolled_back.report.state, *(step.outcome for step in rolled_back.report.steps))  # noqa: T201


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
