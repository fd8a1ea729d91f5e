"""Tools of real MCP servers, loaded by ``langchain.mcp``: run and undone in plans, chats and wrapped graphs."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Generator
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
from fastmcp import Client as McpClient
from fastmcp import FastMCP
from fastmcp.exceptions import ToolError
from fastmcp.tools.base import ToolResult
from langchain.agents import create_agent
from langchain_core.tools import BaseTool, StructuredTool, ToolException
from mcp.server import MCPServer
from pydantic import BaseModel, ValidationError
from temporalio.client import Client

from countermand import (
    Call,
    Countermand,
    SagaReport,
    SagaRolledBack,
    SagaState,
    ToolRefused,
    compensable,
    read_only,
)
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.reports import CompensationStatus, StepReport
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import CallOutcome, JsonObject
from countermand.testing import ScriptedModel
from countermand.tools import call_tool
from countermand.tools.adapters.saga_tool import SagaTool
from order_desk.testing import WorldUnderTest
from tests.support.contract import check_tool
from tests.support.mcp.shop import Shop, is_paid, load_tools, open_shop, refund_by_key
from tests.support.models.chat_orders import BYE, calls
from tests.support.models.desks import one_agent
from tests.support.own_graphs import GO, settings_for
from tests.support.own_tools import as_error_message, in_own_tool
from tests.support.plans import PlannedStep
from tests.support.sagas.env import DemoEnv
from tests.support.served_tools import served

REFUSED = PlannedStep(tool="reserve_stock", args={"quote_id": "no-such-quote"})
"""A step that fails permanently."""


@pytest.fixture(scope="module")
def opened() -> Generator[Shop]:
    with open_shop() as shop:
        yield shop


@pytest.fixture
def shop(opened: Shop) -> Shop:
    opened.paid, opened.ledger, opened.refunded_keys = {}, [], set()
    opened.lost_responses, opened.down = 0, False
    return opened


@pytest.fixture(scope="module")
async def tools(opened: Shop) -> dict[str, BaseTool]:
    return await load_tools(opened.url)


@pytest.fixture(scope="module")
def charge(tools: dict[str, BaseTool]) -> SagaTool:
    declare = compensable(
        undo=refund_by_key(tools["refund_charge"]), undo_by="fenced_key", price="free", success=is_paid
    )
    return declare(tools["charge"])


@pytest.fixture
async def adapted(
    tools: dict[str, BaseTool], charge: SagaTool, temporal_local: Client, world: WorldUnderTest
) -> AsyncGenerator[DemoEnv]:
    """A worker that serves the shop's tools."""
    refusing = compensable(
        undo=refund_by_key(tools["refund_charge"]),
        undo_by="key",
        success=lambda call: call.result.startswith("paid"),
        refusals=(ToolException,),
        price="free",
    )
    async with served(temporal_local, world, charge, refusing(tools["charge_in_words"])) as env:
        yield env


def ended(step: StepReport) -> tuple[str, CallOutcome | None, CompensationStatus]:
    return step.tool, step.outcome, step.compensation


async def test_two_tools_of_a_server_run_as_a_step_and_its_undo(adapted: DemoEnv, shop: Shop) -> None:
    report = await adapted.run_plan(PlannedStep(tool="charge", args={"amount": 149}), REFUSED)

    key = report.steps[0].key
    assert report.state is SagaState.COMPENSATED
    assert ended(report.steps[0]) == ("charge", CallOutcome.DONE, CompensationStatus.DONE)
    assert shop.ledger == [(key, "do"), (undo_key_of(key), "undo")]
    assert shop.paid == {}


async def test_a_chat_that_aborts_undoes_its_call(adapted: DemoEnv, shop: Shop, script: Callable[..., str]) -> None:
    clerk = one_agent("charge", of=tools_of(adapted.client))
    model = script(calls(("charge", {"amount": 7})), calls(("abort_transaction", {"reason": "no"})), BYE)

    await (await adapted.start_turn("Do it", model=model, graph=clerk)).result()

    assert ([kind for _, kind in shop.ledger], shop.paid) == (["do", "undo"], {})


async def test_a_charge_whose_response_was_lost_is_retried_with_the_same_key(adapted: DemoEnv, shop: Shop) -> None:
    shop.lost_responses = 1

    report = await adapted.run_plan(PlannedStep(tool="charge", args={"amount": 149}))

    assert report.state is SagaState.COMMITTED
    assert shop.paid == {f"pay-{report.steps[0].key}": 149}


async def test_a_charge_whose_outcome_stays_unknown_is_undone_by_its_key(adapted: DemoEnv, shop: Shop) -> None:
    shop.lost_responses = 3
    impatient = replace(adapted, recovery_timeout=timedelta())

    report = await impatient.run_plan(PlannedStep(tool="charge", args={"amount": 149}))

    assert ended(report.steps[0]) == ("charge", CallOutcome.UNKNOWN, CompensationStatus.DONE)
    assert shop.paid == {}


async def test_an_error_can_be_declared_a_refusal_with_the_servers_message(adapted: DemoEnv) -> None:
    report = await adapted.run_plan(PlannedStep(tool="charge_in_words", args={"amount": 5000}))

    assert report.steps[0].outcome is CallOutcome.REFUSED
    assert report.cause is not None
    assert "too much for this card" in report.cause.message


async def test_a_declared_tool_fulfils_the_contract_if_its_server_does(charge: SagaTool, shop: Shop) -> None:
    async def sample() -> BaseModel:
        return charge.declaration.args.model_validate({"amount": 149})

    assert await check_tool(charge, sample, shop) == []


def test_the_model_neither_sees_nor_sets_the_key(charge: SagaTool) -> None:
    assert list(charge.args) == ["amount"]
    with pytest.raises(ValidationError, match="'idempotency_key': Countermand sets the idempotency keys"):
        charge.declaration.args.model_validate({"amount": 1, "idempotency_key": "mine"})


async def test_an_undo_can_not_omit_a_required_argument(tools: dict[str, BaseTool]) -> None:
    with pytest.raises(ToolException, match="payment_id"):
        await call_tool(tools["refund_payment"])


@pytest.mark.parametrize("field", ["effective", "result", "ok"])
async def test_an_object_is_read_whole_whatever_its_fields_are_named(field: str) -> None:
    server = FastMCP("contracts")

    @server.tool
    def get_contract() -> dict[str, object]:
        return {"title": "Lease", field: False}

    assert await call_tool((await load_tools(server))["get_contract"]) == {"title": "Lease", field: False}


@pytest.fixture(scope="module")
async def sagas(temporal_local: Client, tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[Countermand]:
    folder: Path = tmp_path_factory.mktemp("mcp")
    async with Countermand(name=folder.name, settings=settings_for(temporal_local, folder)) as sagas:
        yield sagas


async def roll_back(sagas: Countermand, tool: BaseTool, args: JsonObject) -> SagaReport:
    """An agent calls the tool, and then its transaction fails."""

    async def run() -> None:
        async with sagas.transaction():
            await sagas.wrap(create_agent(ScriptedModel.calling(tool.name, args), [tool])).ainvoke(GO)
            raise LookupError

    with pytest.raises(SagaRolledBack) as rolled_back:
        await run()
    return rolled_back.value.report


def is_empty(call: Call) -> bool:
    return call.result is None


def with_plain_error(loaded: BaseTool) -> BaseTool:
    async def reserve(item: str) -> object:
        """Raises as older releases of ``langchain-mcp-adapters`` do."""
        raise ToolException(str(await loaded.ainvoke({"item": item})))

    assert isinstance(loaded.args_schema, dict)
    return StructuredTool(name="reserve", args_schema=loaded.args_schema, coroutine=reserve)


CHANGES: dict[str, Callable[[BaseTool], BaseTool]] = {
    "as loaded": lambda loaded: loaded,
    "without its handler": partial(BaseTool.model_copy, update={"handle_tool_error": False, "metadata": None}),
    "in a custom tool": in_own_tool,
    "as an error message": as_error_message,
    "as a plain error of an adapter": with_plain_error,
}


@pytest.mark.parametrize("change", CHANGES)
async def test_an_error_after_the_effect_leaves_the_call_in_doubt(sagas: Countermand, change: str) -> None:
    server, reserved = FastMCP("warehouse"), list[str]()

    @server.tool
    def reserve(item: str) -> str:
        reserved.append(item)
        raise TimeoutError

    @server.tool
    def release(item: str) -> None:
        reserved.remove(item)

    loaded = await load_tools(server)
    declare = compensable(undo=lambda call: call_tool(loaded["release"], **call.args), success=is_empty)

    report = await roll_back(sagas, declare(CHANGES[change](loaded["reserve"])), {"item": "lamp"})

    assert (report.state, report.steps[0].outcome, reserved) == (
        SagaState.NEEDS_ATTENTION,
        CallOutcome.UNKNOWN,
        ["lamp"],
    )


async def test_a_timeout_is_no_refusal_even_if_errors_are_declared_as_such(sagas: Countermand) -> None:
    server, reserved = FastMCP("warehouse"), list[str]()

    @server.tool
    async def reserve(item: str) -> None:
        reserved.append(item)
        await asyncio.Event().wait()

    def release(call: Call) -> None:
        reserved.remove(call.args["item"])

    loaded = await load_tools(McpClient(server, timeout=timedelta(seconds=1)))
    tool = compensable(undo=release, success=is_empty, refusals=(ToolException,))(loaded["reserve"])

    report = await roll_back(sagas, tool, {"item": "lamp"})

    assert (report.state, reserved) == (SagaState.NEEDS_ATTENTION, ["lamp"])


async def test_the_error_of_a_read_is_a_refusal(sagas: Countermand) -> None:
    server, asked = FastMCP("warehouse"), list[str]()

    @server.tool
    def look_up(item: str) -> str:
        asked.append(item)
        raise ToolError("no such item")

    look = read_only(max_attempts=3)((await load_tools(server))["look_up"])

    state = await sagas.wrap(create_agent(ScriptedModel.calling("look_up", {"item": "lamp"}), [look])).ainvoke(GO)

    assert (asked, state["messages"][2].text) == (["lamp"], "no such item")


@pytest.mark.parametrize("failure", [ToolError("closed"), "Error: closed", {"success": False}], ids=repr)
async def test_an_undo_that_answers_with_an_error_is_repeated(sagas: Countermand, failure: object) -> None:
    server, reserved, failures = FastMCP("warehouse"), list[str](), [failure]

    @server.tool
    def reserve(item: str) -> None:
        reserved.append(item)

    @server.tool
    def release(item: str) -> object:
        answer = failures.pop() if failures else reserved.remove(item)
        if isinstance(answer, Exception):
            raise answer
        return answer

    loaded = await load_tools(server)
    declare = compensable(undo=lambda call: call_tool(loaded["release"], **call.args), undo_by="id", success=is_empty)

    report = await roll_back(sagas, declare(loaded["reserve"]), {"item": "lamp"})

    assert (report.state, reserved) == (SagaState.COMPENSATED, [])


async def test_arguments_and_keys_may_have_any_spelling(sagas: Countermand) -> None:
    received: list[dict[str, object]] = []

    async def receive(**arguments: object) -> None:
        received.append(arguments)

    def described(name: str, *fields: str) -> BaseTool:
        properties = {field: {"type": "string"} for field in fields} | {"note": {"type": ["string", "null"]}}
        return StructuredTool(name=name, args_schema={"type": "object", "properties": properties}, coroutine=receive)

    move_back = described("move_back", "from", "shelf", "originalKey", "Idempotency-Key")

    async def undo(call: Call) -> None:
        arguments = {"from": call.args["from"], "note": call.args["note"], "Idempotency-Key": call.undo_key}
        await call_tool(move_back, originalKey=call.key, **arguments)

    move = compensable(undo=undo, undo_by="key", refusals=(ToolRefused,))(
        described("move", "from", "shelf", "idempotencyKey")
    )

    key = (await roll_back(sagas, move, {"from": "A", "note": None})).steps[0].key

    assert received[:2] == [
        {"from": "A", "note": None, "idempotencyKey": key},
        {"from": "A", "note": None, "originalKey": key, "Idempotency-Key": undo_key_of(key)},
    ]


async def test_a_function_undoes_a_call_by_a_field_of_its_result(
    sagas: Countermand, tools: dict[str, BaseTool], shop: Shop
) -> None:
    async def undo(call: Call[JsonObject]) -> None:
        await call_tool(tools["refund_payment"], payment_id=call.result["payment_id"])

    report = await roll_back(sagas, compensable(undo=undo, success=is_paid)(tools["charge_once"]), {"amount": 5})

    assert (report.state, [kind for _, kind in shop.ledger], shop.paid) == (SagaState.COMPENSATED, ["do", "undo"], {})


async def test_refusals_alone_are_no_evidence_for_a_server_that_others_have_written(
    sagas: Countermand, tools: dict[str, BaseTool]
) -> None:
    charge = compensable(undo=lambda _: None, refusals=(ToolException,))(tools["charge_once"])

    with pytest.raises(ToolDeclarationError, match="for an MCP tool, that is not enough"):
        sagas.wrap(create_agent(ScriptedModel.calling("charge_once", {"amount": 5}), [charge]))


async def test_the_structured_content_decides_about_a_call_and_its_undo(sagas: Countermand) -> None:
    server, reserved = FastMCP("warehouse"), list[str]()

    @server.tool
    def reserve(item: str) -> ToolResult:
        if item != "piano":
            reserved.append(item)
        return ToolResult(content="Thank you.", structured_content={"held": item if item in reserved else None})

    @server.tool
    def release(item: str) -> ToolResult:
        return ToolResult(content="Thank you.", structured_content={"released": item not in reserved})

    loaded = await load_tools(server)
    tool = compensable(
        success=lambda call: call.result["held"],
        refusals=[lambda call: call.result["held"] is None],
        undo=lambda call: call_tool(loaded["release"], item=call.result["held"]),
        undo_success=lambda call: call.undo_result["released"],
    )(loaded["reserve"])

    refused = await roll_back(sagas, tool, {"item": "piano"})
    stuck = await roll_back(sagas, tool, {"item": "lamp"})

    assert (refused.state, refused.steps[0].outcome) == (SagaState.COMPENSATED, CallOutcome.REFUSED)
    assert (stuck.state, reserved) == (SagaState.NEEDS_ATTENTION, ["lamp"])


@pytest.mark.parametrize("is_structured", [True, False])
async def test_a_list_in_several_blocks_is_the_whole_list(*, is_structured: bool) -> None:
    server = MCPServer("orders")

    @server.tool(structured_output=is_structured)
    def list_orders() -> list[dict[str, str]]:
        return [{"id": "old"}, {"id": "new"}]

    assert await call_tool((await load_tools(McpClient(server)))["list_orders"]) == [{"id": "old"}, {"id": "new"}]
