"""A Pydantic AI agent places an order. Its last call fails, so the payment and the server are undone.

Run ``python examples/pydantic_ai_order.py``. A fake model chooses the calls; it needs no key.
"""

import asyncio
import json

from pydantic_ai import Agent, ModelMessage, ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.durable_exec.temporal import AgentPlugin, PydanticAIPlugin, TemporalDurability
from pydantic_ai.models.function import AgentInfo, FunctionModel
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
from temporalio.worker import Worker

from countermand import CountermandPlugin, JsonObject, SagaOptions, SagaRolledBack, tool_for, transaction
from countermand.testing import temporal_skipping
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from order_desk.world.server import serve_world

ORDER = "ord_9901"


def choose(messages: list[ModelMessage], _info: AgentInfo) -> ModelResponse:
    """The fake model: chooses the three calls of an order, one after the other."""
    match [
        part.model_response_str() for message in messages for part in message.parts if isinstance(part, ToolReturnPart)
    ]:
        case []:
            name, args = "charge_payment", ChargePayment(order_id=ORDER, amount=149_00)
        case [_]:
            name, args = "provision_server", ProvisionServer(order_id=ORDER)
        case [_, server]:
            # The policy refuses an id that no tool returned.
            name, args = "register_domain", RegisterDomain(order_id=ORDER, server_id=json.loads(server)["server_id"])
        case _:
            return ModelResponse(parts=[TextPart("Your order is placed.")])
    return ModelResponse(parts=[ToolCallPart(name, args.model_dump())])


agent = Agent(
    FunctionModel(choose),
    name="orders",
    instructions="Place the order.",
    tools=[tool_for("pydantic-ai", tool) for tool in (charge_payment, provision_server, register_domain)],
    capabilities=[TemporalDurability()],
)


@workflow.defn
class OrderAgent:
    """Lets the agent place an order, as one transaction."""

    @workflow.run
    async def run(self, text: str) -> JsonObject:
        """Place the order that the text describes."""
        try:
            async with transaction(SagaOptions(visibility=False)):
                result = await agent.run(text)
        except SagaRolledBack as error:
            return {"state": error.report.state, "why": error.message}
        return {"state": "committed", "answer": result.output}


async def main() -> None:
    """Place the order while DNS is down, then once more while it works."""
    async with serve_world() as served, temporal_skipping() as temporal, providers_at(served.url):
        host = temporal.client.service_client.config.target_host
        client = await Client.connect(host, plugins=[PydanticAIPlugin(), CountermandPlugin(TOOLS)])
        world = WorldUnderTest(served.url)
        async with Worker(client, task_queue="orders", workflows=[OrderAgent], plugins=[AgentPlugin(agent)]):
            for number, fault in enumerate(("http_503", None)):
                await world.clear_faults()
                if fault:
                    await world.fault("dns.register", fault)
                outcome = await client.execute_workflow(
                    OrderAgent.run, "a small server", id=f"order-{number}", task_queue="orders"
                )
                print(json.dumps({**outcome, "in effect": len(await world.active_effects())}))


if __name__ == "__main__":
    asyncio.run(main())
