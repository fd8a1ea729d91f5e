"""An agent of the OpenAI Agents SDK places an order. Its last call fails, so the payment and the server are undone.

Run ``python examples/openai_agents_order.py``. A fake model chooses the calls; it needs no key.
"""

# Type checkers find this project's folder "agents" instead of the SDK; your own project has no such folder.
# pyright: reportAttributeAccessIssue=false, reportUnknownVariableType=false, reportUnknownArgumentType=false

import asyncio
import json
from functools import partial
from typing import Any

from reference_article import (
    TOOLS,
    ChargePayment,
    ProvisionServer,
    RegisterDomain,
    charge_payment,
    provision_server,
    register_domain,
)
from temporalio import workflow
from temporalio.client import Client
from temporalio.openai_agents.testing import AgentEnvironment, ResponseBuilders, TestModel
from temporalio.worker import Worker
from typing_extensions import override

from agents import Agent, Runner  # noqa: TID251 - the OpenAI Agents SDK
from countermand import CountermandPlugin, JsonObject, SagaOptions, SagaRolledBack, tool_for, transaction
from countermand.testing import temporal_skipping
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from order_desk.world.server import serve_world

ORDER = "ord_9901"


@workflow.defn
class OrderAgent:
    """Lets an agent place an order, as one transaction."""

    @workflow.run
    async def run(self, text: str) -> JsonObject:
        """Place the order that the text describes."""
        tools = [tool_for("openai-agents", tool) for tool in (charge_payment, provision_server, register_domain)]
        agent = Agent(name="orders", instructions="Place the order.", tools=[*tools])
        try:
            async with transaction(SagaOptions(visibility=False)):
                result = await Runner.run(agent, text)
        except SagaRolledBack as error:
            return {"state": error.report.state, "why": error.message}
        return {"state": "committed", "answer": str(result.final_output)}


class FakeModel(TestModel):
    """Chooses the three calls of an order, one after the other."""

    def __init__(self) -> None:
        super().__init__(partial(ResponseBuilders.output_message, "Your order is placed."))

    @override
    async def get_response(self, *_args: Any, **request: Any) -> Any:
        match [item["output"] for item in request["input"] if "output" in item]:
            case []:
                name, args = "charge_payment", ChargePayment(order_id=ORDER, amount=149_00)
            case [_]:
                name, args = "provision_server", ProvisionServer(order_id=ORDER)
            case [_, server]:
                # The policy refuses an id that no tool returned.
                server_id = json.loads(server)["server_id"]
                name, args = "register_domain", RegisterDomain(order_id=ORDER, server_id=server_id)
            case _:
                return self.fn()
        return ResponseBuilders.tool_call(args.model_dump_json(), name, call_id=name)


async def main() -> None:
    """Place the order while DNS is down, then once more while it works."""
    async with serve_world() as served, temporal_skipping() as temporal, providers_at(served.url):
        for number, fault in enumerate(("http_503", None)):
            world = WorldUnderTest(served.url)
            await world.clear_faults()
            if fault:
                await world.fault("dns.register", fault)
            async with AgentEnvironment(model=FakeModel()) as environment:
                plugins = [environment.openai_agents_plugin, CountermandPlugin(TOOLS)]
                client = await Client.connect(temporal.client.service_client.config.target_host, plugins=plugins)
                async with Worker(client, task_queue=f"orders-{number}", workflows=[OrderAgent]):
                    outcome = await client.execute_workflow(
                        OrderAgent.run, "a small server", id=f"order-{number}", task_queue=f"orders-{number}"
                    )
            print(json.dumps({**outcome, "in effect": len(await world.active_effects())}))


if __name__ == "__main__":
    asyncio.run(main())
