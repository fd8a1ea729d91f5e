"""A user asks again for a call that an earlier saga has not undone. A served chat has the same rule as ``invoke``."""

import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Countermand, SagaReport, SagaRolledBack, ToolRefused, compensable
from countermand.operations import ResidualAction, ResidualDecision
from countermand.saga.recovery.send import decide
from countermand.testing import until
from tests.support.own_graphs import GO, THREAD, chain

_SOON = timedelta(milliseconds=50)

SendMessage = Callable[[], Awaitable[SagaReport | None]]


@dataclass
class Billing:
    """A provider without keys or lookups."""

    invoices: list[str] = field(default_factory=list[str])
    loses_response: bool = False

    def __post_init__(self) -> None:
        self.tool = compensable(
            undo=lambda call: self.void(call.result), lands_within=_SOON, visible_within=_SOON, refusals=()
        )(self.invoice)

    def invoice(self, customer: str) -> str:
        """Write an invoice."""
        self.invoices.append(customer)
        if self.loses_response:
            raise TimeoutError
        return customer

    def void(self, result: str) -> None:
        raise ToolRefused(f"the invoice of {result} is already sent")

    def node(self, _state: object) -> dict[str, object]:
        self.tool.invoke({"customer": "Ada"})
        return {"messages": [AIMessage("Done.")]}


@pytest.fixture
def billing() -> Billing:
    return Billing()


@pytest.fixture
async def own(sagas: Countermand, billing: Billing) -> AsyncGenerator[Countermand]:
    async with Countermand(billing.tool, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        yield own


def sender(entry_point: str, sagas: Countermand, billing: Billing) -> SendMessage:
    """A function that sends the same message to one conversation, and returns its saga's report if it gets one."""
    keep_open = timedelta(minutes=1) if entry_point == "chat with keep_open" else None
    agent: Any = sagas.wrap(chain(billing.node, checkpointer=InMemorySaver()), keep_open=keep_open)

    async def invoke() -> SagaReport | None:
        try:
            return (await agent.ainvoke(GO, THREAD)).report
        except SagaRolledBack as rolled_back:
            return rolled_back.report
        except ToolRefused:
            return None

    if entry_point == "invoke":
        return invoke
    chat = sagas.chat(sagas.serve(agent, name="billing"))

    async def say() -> SagaReport:
        return (await chat.asay("go")).saga

    return say


@pytest.mark.parametrize("entry_point", ["invoke", "chat", "chat with keep_open"])
async def test_a_call_in_doubt_is_made_again_only_after_an_operator_has_resolved_it(
    own: Countermand, billing: Billing, entry_point: str
) -> None:
    send = sender(entry_point, own, billing)
    billing.loses_response = True
    in_doubt = await send()
    billing.loses_response = False

    for _ in range(2):
        await send()
    assert billing.invoices == ["Ada"]

    assert in_doubt is not None
    (residual,) = in_doubt.residuals
    decision = ResidualDecision(step_no=residual.step_no, choice=ResidualAction.GIVE_UP, by="grace", reason="a draft")
    await decide(await own.client(), in_doubt.id, decision)
    await send()
    assert billing.invoices == ["Ada", "Ada"]


@pytest.mark.real_temporal
@pytest.mark.parametrize("entry_point", ["invoke", "chat"])
async def test_a_call_whose_revocation_has_failed_is_not_made_again(
    own: Countermand, billing: Billing, entry_point: str
) -> None:
    send = sender(entry_point, own, billing)
    committed = await send()
    assert committed is not None
    await own.arevoke(committed.id, by="grace", reason="the wrong customer")

    await send()

    assert billing.invoices == ["Ada"]


async def test_a_keyed_message_runs_again_once_its_rollback_has_ended(own: Countermand, billing: Billing) -> None:
    chat = own.chat(own.serve(chain(billing.node), name="billing"), session=uuid.uuid4().hex)
    billing.loses_response = True
    in_doubt = await chat.asay("go", idempotency_key="1")
    billing.loses_response = False
    billing.invoices.clear()
    decision = ResidualDecision(step_no=1, choice=ResidualAction.DONE_BY_HAND, by="grace", reason="voided")
    await decide(await own.client(), in_doubt.saga.id, decision)

    async def retry_commits() -> bool:
        return (await chat.asay("go", idempotency_key="1")).ending == "committed"

    await until(retry_commits)
    assert billing.invoices == ["Ada"]
