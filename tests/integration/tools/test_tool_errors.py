"""A run is reported as undone, and a call is made again, only if its error shows that it had no effect."""

from collections.abc import Generator
from contextlib import suppress
from typing import Any

import pytest
from botocore.exceptions import ClientError
from langchain_core.tools import ToolException
from pydantic import BaseModel

from countermand import Call, Countermand, SagaRolledBack, SagaState, ToolRefused, compensable
from tests.support.own_graphs import GO, Desk
from tests.support.sdk_errors import NO_ANSWER, Provider, open_provider, with_boto3, with_httpx


@pytest.fixture
def provider() -> Generator[Provider]:
    with open_provider() as provider:
        yield provider


def group_tool(provider: Provider, **declared: Any) -> Any:
    @compensable(undo=lambda _: None, **declared)
    def create_group(what: str) -> None:  # noqa: ARG001 - the model passes it
        try:
            with_boto3(provider.url)
        except Exception as error:
            raise ToolException("the group was not created") from error

    return create_group


def rolled_back(sagas: Countermand, agent: Any) -> SagaRolledBack:
    with pytest.raises(SagaRolledBack) as raised:
        sagas.wrap(agent).invoke(GO)
    return raised.value


@pytest.mark.real_temporal
@pytest.mark.parametrize("status", [500, NO_ANSWER])
def test_a_wrapped_error_does_not_hide_an_effect(
    sagas: Countermand, desk: Desk, provider: Provider, status: int
) -> None:
    provider.statuses = [status]
    agent = desk.agent("book:seat", "create_group:shop", tools=[group_tool(provider, refusals=(ClientError,))])

    error = rolled_back(sagas, agent)

    assert (error.report.state, provider.effects, desk.booked) == (SagaState.NEEDS_ATTENTION, 1, [])


def test_the_model_reads_the_wrapper_of_a_declared_error(sagas: Countermand, desk: Desk, provider: Provider) -> None:
    provider.statuses = [400]
    tool = group_tool(provider, refusals=(ClientError,))

    state = sagas.wrap(desk.agent("create_group:shop", "create_group:shop", tools=[tool])).invoke(GO)

    assert (state["messages"][2].text.partition("\n")[0], provider.effects) == ("the group was not created", 1)


def test_only_the_developer_reads_what_to_declare(sagas: Countermand, desk: Desk, provider: Provider) -> None:
    provider.statuses = [400]

    error = rolled_back(sagas, desk.agent("create_group:shop", tools=[group_tool(provider)]))

    assert "if botocore.exceptions.ClientError always means that nothing happened, declare refusals=(" in str(error)
    assert "refusals" not in error.report.for_customer().model_dump_json()
    assert [message for message in error.state["messages"] if "refusals" in message.text] == []


def test_a_call_in_an_except_block_is_still_refused(sagas: Countermand, desk: Desk) -> None:
    with sagas.transaction(rollback="on_error"):
        try:
            int("many")
        except ValueError:
            with suppress(ToolException):
                desk.book("car")
            desk.book("seat")

    assert desk.booked == ["seat"]


def test_a_429_does_not_repeat_an_earlier_write(sagas: Countermand, desk: Desk, provider: Provider) -> None:
    provider.statuses = [200, 429]

    @compensable(undo=lambda _: None, refusals=(ToolRefused,))
    def order(what: str) -> str:
        with_httpx(provider.url)
        with_httpx(provider.url)
        return what

    error = rolled_back(sagas, desk.agent("order:lamp", tools=[order]))

    assert (error.report.state, provider.effects) == (SagaState.NEEDS_ATTENTION, 1)
    assert 'classify= return "busy"' in str(error)


def busy_if_throttled(call: Call) -> str | None:
    return "busy" if call.error.response["ResponseMetadata"]["HTTPStatusCode"] == 429 else None


@pytest.mark.parametrize("options", [{"classify": busy_if_throttled}, {"idempotent": True}])
def test_a_call_is_made_again_after_a_429_if_that_is_safe(
    sagas: Countermand, desk: Desk, provider: Provider, options: dict[str, Any]
) -> None:
    provider.statuses = [429]
    agent = desk.agent("create_group:shop", tools=[group_tool(provider, **options)])

    report = sagas.report(sagas.wrap(agent).invoke(GO))

    assert (report and report.state, provider.effects) == (SagaState.COMMITTED, 1)


class Group(BaseModel):
    what: str


def test_a_tool_on_a_worker_gets_the_same_advice(sagas: Countermand, desk: Desk, provider: Provider) -> None:
    provider.statuses = [400]

    @compensable(undo=lambda _: None, success=lambda _: True).on_worker
    def create_worker_group(what: str) -> Group:
        with_boto3(provider.url)
        return Group(what=what)

    error = rolled_back(sagas, desk.agent("create_worker_group:shop", tools=[create_worker_group]))

    assert "declare refusals=(ClientError,)" in str(error)
