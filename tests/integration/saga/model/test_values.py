"""A tool and its undo receive the values that were validated, or the call is refused."""

from datetime import date
from decimal import Decimal
from typing import Annotated

from pydantic import AfterValidator, BaseModel, Field

from countermand import Call, StepContext, Toolset, UndoResult, compensable
from countermand.saga.model.types import JsonObject
from tests.support.declarations import RAISES
from tests.support.plans import PlannedStep
from tests.support.sagas.env import DemoEnv

RECEIVED: dict[str, list[BaseModel | None]] = {}


class Payout(BaseModel):
    """A payout; without an amount, the whole balance."""

    source: str = Field(alias="from")
    amount_cents: int | None = Field(default=None, alias="amountCents")
    rate: Decimal | None = None
    due: date | None = None
    memo: str | None = None
    fee: Annotated[int, AfterValidator(lambda dollars: 100 * dollars)] | None = None


async def recall_payout(call: Call[Payout]) -> UndoResult:
    """Recall the payout."""
    RECEIVED[call.step.saga_id] += [call.args["payout"], call.result]
    return UndoResult(effective=True)


@compensable(undo=recall_payout, price="free", **RAISES)
async def send_payout(step: StepContext, payout: Payout) -> Payout:
    """Pay out."""
    RECEIVED[step.saga_id] = [payout]
    return payout


@compensable(undo=recall_payout, price="free", **RAISES)
async def send_with_fee(step: StepContext, payout: Payout) -> Payout:
    """Pay out, for a fee."""
    RECEIVED[step.saga_id] = []
    return Payout.model_validate({"from": payout.source, "fee": 5})


SERVED = Toolset(send_payout, send_with_fee)


async def test_aliases_decimals_dates_and_omitted_fields_are_kept(saga_env: DemoEnv) -> None:
    given: JsonObject = {"from": "a1", "amountCents": 500, "rate": "1.10", "due": "2027-01-31", "memo": None}
    payout = PlannedStep(tool="send_payout", args={"payout": given})

    report = await saga_env.run_plan(payout, PlannedStep(tool="reserve_stock", args={"quote_id": "no-such-quote"}))

    called, undone, result = RECEIVED[report.id]
    assert called == undone == result == Payout.model_validate(given)
    assert called is not None
    assert called.model_fields_set == {"source", "amount_cents", "rate", "due", "memo"}


async def test_a_value_that_validation_would_change_again_is_refused(saga_env: DemoEnv) -> None:
    report = await saga_env.run_plan(PlannedStep(tool="send_payout", args={"payout": {"from": "a1", "fee": 2}}))

    assert report.id not in RECEIVED
    assert report.cause is not None
    assert "payout would reach the tool with another value" in report.cause.message


async def test_no_undo_receives_another_amount_than_its_call_returned(saga_env: DemoEnv) -> None:
    refused = PlannedStep(tool="reserve_stock", args={"quote_id": "no-such-quote"})

    report = await saga_env.run_plan(PlannedStep(tool="send_with_fee", args={"payout": {"from": "a1"}}), refused)

    _, result = RECEIVED[report.id]
    assert (result.source, result.fee, report.state) == ("a1", 500, "compensated")
