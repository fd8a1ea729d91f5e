"""Tools of a real MCP server: checked at registration, then run and undone as saga steps."""

from collections.abc import AsyncGenerator, Generator

import pytest
from fastmcp import Client as McpClient
from pydantic import ValidationError
from temporalio.client import Client

from countermand import ExternalResult, PlannedStep, SagaState, ToolDeclarationError, from_mcp
from countermand.saga.model.reports import Compensation, StepReport
from countermand.saga.model.types import JsonObject, Outcome, ProbeAnswer, Probed, StepContext
from countermand.testing.contract import check_tool
from countermand.tools.adapters.external_tools import Args
from countermand.tools.options import Guarantees
from order_desk.testing import DemoEnv, WorldUnderTest
from tests.support.mcp.shop import Shop, open_shop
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


@pytest.fixture
async def adapted(shop: Shop, temporal_local: Client, world: WorldUnderTest) -> AsyncGenerator[DemoEnv]:
    """A worker that serves the shop's tools."""

    async def find(call: StepContext, _args: JsonObject) -> Probed[ExternalResult]:
        async with McpClient(shop.url) as mcp:
            answer = await mcp.call_tool("find_charge", {"idempotency_key": call.step_key})
        found: JsonObject = answer.structured_content or {}
        if found["payment_id"] is None:
            return Probed(ProbeAnswer.NOT_LANDED)
        return Probed(ProbeAnswer.LANDED, ExternalResult.model_validate(found))

    plain = from_mcp(
        shop.url,
        "charge",
        undo="refund_charge",
        guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
        cost="free",
    )
    probed = from_mcp(
        shop.url,
        "charge_in_words",
        undo="refund_charge",
        probe=find,
        errors="refused",
        guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
        cost="free",
    )
    async with served(temporal_local, world, plain, probed) as env:
        yield env


def ended(step: StepReport) -> tuple[str, Outcome | None, Compensation]:
    return step.tool, step.outcome, step.compensation


async def test_two_tools_of_a_server_run_as_a_step_and_its_undo(adapted: DemoEnv, shop: Shop) -> None:
    report = await adapted.run_plan(PlannedStep(tool="charge", args={"amount": 149}), REFUSED)

    key = report.steps[0].key
    assert report.state is SagaState.COMPENSATED
    assert ended(report.steps[0]) == ("charge", Outcome.DONE, Compensation.DONE)
    assert shop.ledger == [(key, "do"), (f"{key}:undo", "undo")]
    assert shop.paid == {}


async def test_a_committed_charge_remains(adapted: DemoEnv, shop: Shop) -> None:
    report = await adapted.run_plan(PlannedStep(tool="charge", args={"amount": 149}))

    assert report.state is SagaState.COMMITTED
    assert shop.paid == {f"pay-{report.steps[0].key}": 149}


async def test_a_charge_whose_response_was_lost_is_retried_with_the_same_key(adapted: DemoEnv, shop: Shop) -> None:
    shop.lost_responses = 1

    report = await adapted.run_plan(PlannedStep(tool="charge", args={"amount": 149}))

    assert report.state is SagaState.COMMITTED
    assert len(shop.ledger) == 1


async def test_a_charge_whose_outcome_stays_unknown_is_undone_by_its_key(adapted: DemoEnv, shop: Shop) -> None:
    shop.lost_responses = 3

    report = await adapted.run_plan(PlannedStep(tool="charge", args={"amount": 149}))

    assert ended(report.steps[0]) == ("charge", Outcome.UNKNOWN, Compensation.DONE)
    assert shop.paid == {}


async def test_an_error_can_be_declared_a_refusal_with_the_servers_message(adapted: DemoEnv) -> None:
    report = await adapted.run_plan(PlannedStep(tool="charge_in_words", args={"amount": 5000}))

    assert ended(report.steps[0]) == ("charge_in_words", Outcome.REFUSED, Compensation.NONE)
    assert report.cause is not None
    assert "too much for this card" in report.cause.message


async def test_an_error_without_a_message_is_reported_as_such(adapted: DemoEnv) -> None:
    report = await adapted.run_plan(PlannedStep(tool="charge_in_words", args={"amount": 0}))

    assert report.cause is not None
    assert report.cause.message == "charge_in_words: an error without a message: no details"


async def test_an_adapted_tool_fulfils_the_contract_if_its_server_does(shop: Shop) -> None:
    tool = from_mcp(
        shop.url,
        "charge",
        undo="refund_charge",
        guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
        cost="free",
    )

    async def sample() -> Args:
        return tool.declaration.args.model_validate({"amount": 149})

    assert await check_tool(tool, sample, shop) == []


@pytest.mark.usefixtures("adapted")
async def test_the_model_neither_sees_nor_sets_the_key(shop: Shop) -> None:
    tool = from_mcp(
        shop.url,
        "charge",
        undo="refund_charge",
        guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
        cost="free",
    )

    assert list(tool.declaration.args.model_json_schema()["properties"]) == ["amount"]
    with pytest.raises(ValidationError, match="'idempotency_key': Countermand sets the idempotency keys"):
        tool.declaration.args.model_validate({"amount": 1, "idempotency_key": "mine"})


async def test_invalid_arguments_are_refused_with_the_field_before_any_call(shop: Shop) -> None:
    tool = from_mcp(shop.url, "charge", undo="refund_charge", cost="free")

    with pytest.raises(ValidationError, match=r'amount\n.*"much" is not of type "integer"'):
        tool.declaration.args.model_validate({"amount": "much"})
    assert shop.ledger == []


@pytest.mark.parametrize(
    ("name", "undo", "message"),
    [
        (
            "charge_in_words",
            "refund_payment",
            "needs 'payment_id', which is neither a required argument of the call nor a field that its result",
        ),
        ("charge", None, "tool 'charge' is compensable but has no compensation"),
        ("charge", "refund", "has no tool 'refund'; it has charge, charge_once"),
        ("pay", "refund_charge", "has no tool 'pay'"),
    ],
)
def test_a_tool_that_could_not_be_undone_is_rejected_at_registration(
    shop: Shop, name: str, undo: str | None, message: str
) -> None:
    with pytest.raises(ToolDeclarationError, match=message):
        from_mcp(shop.url, name, undo=undo, cost="free")


def test_an_unreachable_server_is_reported_with_its_address() -> None:
    with pytest.raises(
        ToolDeclarationError, match=r"could not list the tools of the MCP server http://127\.0\.0\.1:9/mcp"
    ):
        from_mcp("http://127.0.0.1:9/mcp", "charge", undo="refund_charge", cost="free")
