"""A toolset's tools go into a graph as they are, and MCP tools once they are declared."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any, override

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import BaseTool
from langchain_core.utils.function_calling import convert_to_openai_tool
from langgraph.prebuilt import ToolNode
from temporalio.client import Client

from countermand import Countermand, FrozenModel, SagaRolledBack, Toolset, compensable
from countermand.saga.model.toolset import bound
from countermand.tools import JsonObject, ToolDeclarationError
from countermand.tools.providers import stripe
from countermand.tools.providers.stripe.connection import current_account
from order_desk.client import providers_at
from order_desk.simulated_accounts import stripe_account
from order_desk.testing import WorldUnderTest
from tests.support.declarations import RAISES
from tests.support.mcp.shop import Shop, is_paid, load_tools, open_shop, refund_by_key
from tests.support.own_graphs import GO, Scripted, chain, settings_for

Graph = Callable[[Sequence[BaseTool], str, JsonObject], Any]


class Posting(FrozenModel):
    account: int
    amount: int


@compensable(undo=lambda _: None, price="free", **RAISES).on_worker
async def update_balance(account: int, amount: int) -> Posting:
    """Add to a balance by reading and writing it."""
    return Posting(account=account, amount=amount)


class Calling(Scripted):
    """Makes one call, and then stops."""

    call: AIMessage

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        message = self.call if isinstance(messages[-1], HumanMessage) else AIMessage("Done.")
        return ChatResult(generations=[ChatGeneration(message=message)])


@pytest.fixture(params=["create_agent", "ToolNode"])
def graph(request: pytest.FixtureRequest) -> Graph:
    """Builds a graph in which a model calls one of the tools."""

    def build(tools: Sequence[BaseTool], name: str, args: JsonObject) -> object:
        call = AIMessage("", tool_calls=[{"name": name, "args": args, "id": "1"}])

        def model(_state: object) -> object:
            return {"messages": [call]}

        if request.param == "ToolNode":
            return chain(model, ToolNode(tools))
        return create_agent(Calling(script=(), call=call), tools)

    return build


@pytest.fixture(scope="module")
def shop() -> Generator[Shop]:
    with open_shop() as shop:
        yield shop


async def roll_back(sagas: Countermand, graph: Any, look: Callable[[], Awaitable[object]]) -> object:
    """Run a graph, and fail after it. Returns what ``look`` has seen in between."""
    seen: list[object] = []

    async def run() -> None:
        async with sagas.transaction():
            await sagas.wrap(graph).ainvoke(GO)
            seen.append(await look())
            raise LookupError

    with pytest.raises(SagaRolledBack):
        await run()
    return seen[0]


async def test_an_mcp_tool_is_rolled_back(sagas: Countermand, graph: Graph, shop: Shop) -> None:
    tools = await load_tools(shop.url)
    charge = compensable(undo=refund_by_key(tools["refund_charge"]), undo_by="key", success=is_paid)(tools["charge"])

    async def amounts() -> object:
        return list(shop.paid.values())

    before = await roll_back(sagas, graph([charge], "charge", {"amount": 5}), amounts)

    assert (before, await amounts()) == ([5], [])


async def test_a_stripe_tool_is_rolled_back(
    graph: Graph, world: WorldUnderTest, temporal_local: Client, tmp_path: Path
) -> None:
    account = Toolset(stripe.account_toolset(stripe_account), lifespan=lambda: providers_at(world.url))
    hold: JsonObject = {"amount": {"amount": 500, "currency": "usd"}, "payment_method": "pm_card_visa"}

    async def payments() -> object:
        return len(await world.active_effects())

    settings = settings_for(temporal_local, tmp_path)
    async with Countermand(account, name=tmp_path.name, settings=settings) as sagas:
        before = await roll_back(sagas, graph(stripe.TOOLS.declared, "hold_card_payment", hold), payments)

    assert (before, await payments()) == (1, 0)


async def test_a_revocation_uses_the_account_of_its_call(
    graph: Graph, world: WorldUnderTest, temporal_local: Client, tmp_path: Path
) -> None:
    merchant = ContextVar("merchant", default="")
    settings = settings_for(temporal_local, tmp_path)

    def account() -> stripe.StripeAccount:
        return stripe_account() if merchant.get() == "acme" else stripe.StripeAccount()

    def application() -> Countermand:
        tools = Toolset(stripe.TOOLS, stripe.account_toolset(account))
        connection = Toolset(lifespan=lambda: providers_at(world.url))
        return Countermand(tools, connection, name=tmp_path.name, undo_context=[merchant], settings=settings)

    hold: JsonObject = {"amount": {"amount": 500, "currency": "usd"}, "payment_method": "pm_card_visa"}
    async with application() as sagas:
        with bound(merchant, "acme"):
            async with sagas.transaction() as saga:
                await sagas.wrap(graph(stripe.TOOLS.declared, "hold_card_payment", hold)).ainvoke(GO)
    assert len(await world.active_effects()) == 1

    async with application() as sagas:
        await sagas.arevoke(saga.id, by="olga", reason="a mistake")

    assert await world.active_effects() == []


async def test_a_call_with_invalid_arguments_rolls_the_saga_back(sagas: Countermand, graph: Graph) -> None:
    with pytest.raises(SagaRolledBack, match="amount"):
        async with sagas.transaction():
            await sagas.wrap(graph([update_balance], "update_balance", {"account": 1})).ainvoke(GO)


def test_a_model_sees_the_name_description_and_arguments() -> None:
    shown = convert_to_openai_tool(update_balance)["function"]

    assert (shown["name"], shown["description"]) == ("update_balance", "Add to a balance by reading and writing it.")
    assert shown["parameters"]["required"] == ["account", "amount"]


class Coat(FrozenModel):
    what: str


async def test_a_tool_runs_only_with_the_lifespan_of_its_toolset(
    sagas: Countermand, temporal_local: Client, tmp_path: Path
) -> None:
    connection = ContextVar[list[str]]("connection")
    rack: list[str] = []

    @asynccontextmanager
    async def connect() -> AsyncGenerator[None]:
        with bound(connection, rack):
            yield

    @compensable(undo=lambda _: None, **RAISES)
    async def hang_up(what: str) -> Coat:
        connection.get().append(what)
        return Coat(what=what)

    tools = Toolset(hang_up, lifespan=connect)

    with pytest.raises(ToolDeclarationError, match="needs a lifespan: pass its toolset to Countermand"):
        async with sagas.transaction():
            await hang_up.ainvoke({"what": "cape"})
    settings = settings_for(temporal_local, tmp_path)
    async with Countermand(tools, name=tmp_path.name, settings=settings) as connected, connected.transaction():
        await hang_up.ainvoke({"what": "coat"})

    assert rack == ["coat"]


def test_a_tool_is_no_undo() -> None:
    def deposit() -> None: ...

    with pytest.raises(ToolDeclarationError, match="the one parameter 'call'"):
        compensable(undo=update_balance)(deposit)


def test_a_tool_in_the_callers_process_uses_the_account_of_its_undo(sagas: Countermand, tmp_path: Path) -> None:
    acme = stripe.StripeAccount()
    used: list[stripe.StripeAccount] = []

    @compensable(undo=lambda _: used.append(current_account()))
    def pay() -> None:
        used.append(current_account())

    with Countermand(stripe.account_toolset(lambda: acme), name=tmp_path.name, settings=sagas.settings) as shop:
        with suppress(SagaRolledBack), shop.transaction():
            pay()
            raise LookupError
        with pytest.raises(ToolDeclarationError, match="pass it to Countermand"):
            shop.add(stripe.account_toolset(stripe.StripeAccount))

    assert [account is acme for account in used] == [True, True]
