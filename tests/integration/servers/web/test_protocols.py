"""AG-UI, OpenAI's responses and A2A, each driven by its protocol's package."""

import uuid
from collections.abc import AsyncIterator
from typing import TypeVar

import httpx
import httpx2
import pytest
from a2a.client import ClientConfig, ClientFactory
from a2a.helpers.proto_helpers import get_artifact_text, new_text_message
from a2a.types.a2a_pb2 import CancelTaskRequest, GetTaskRequest, Role, SendMessageRequest, TaskState
from ag_ui.core import (
    Event,
    RunFinishedEvent,
    RunFinishedInterruptOutcome,
    RunFinishedOutcome,
    RunFinishedSuccessOutcome,
    TextMessageContentEvent,
    ToolCallStartEvent,
)
from ag_ui_validate.pytest_plugin import assert_valid_agui
from openai import AsyncOpenAI, UnprocessableEntityError
from pydantic import JsonValue, TypeAdapter

from countermand import Policy
from countermand.testing.waiting import until
from tests.support.servers.web_servers import HEADERS, TOKEN, Served, with_policy

ItemT = TypeVar("ItemT")

_EVENT: TypeAdapter[Event] = TypeAdapter(Event)


async def run_agent(served: Served, thread: str, given: dict[str, JsonValue]) -> list[Event]:
    """One run of AG-UI, whose events are valid by the protocol's models and its validator."""
    run: dict[str, JsonValue] = {"threadId": thread, "runId": uuid.uuid4().hex, "messages": [], **given}
    async with httpx2.AsyncClient(timeout=60, headers=HEADERS) as client:
        answer = await client.post(f"{served.url}/agui", json=run)
    # As @ag-ui/client splits the stream.
    events = [event for event in answer.text.split("\n\n") if event.startswith("data: ")]
    lines = [event.removeprefix("data: ") for event in events]
    assert_valid_agui([*lines])
    return [_EVENT.validate_json(line) for line in lines]


def say(text: str) -> dict[str, JsonValue]:
    return {"messages": [{"id": uuid.uuid4().hex, "role": "user", "content": text}]}


def outcome_of(events: list[Event]) -> RunFinishedOutcome | None:
    last = events[-1]
    assert isinstance(last, RunFinishedEvent)
    return last.outcome


async def test_agui_streams_an_answer_and_its_steps(served: Served) -> None:
    events = await run_agent(served, f"agui-{uuid.uuid4().hex[:8]}", say(served.order()))
    text = "".join(event.delta for event in events if isinstance(event, TextMessageContentEvent))
    assert "Say yes to place the order" in text
    assert [event.tool_call_name for event in events if isinstance(event, ToolCallStartEvent)] == ["quote_order"]
    assert isinstance(outcome_of(events), RunFinishedSuccessOutcome)


async def test_agui_asks_for_an_approval_and_resumes(served: Served) -> None:
    async with with_policy(served, Policy(approvals={"capture_payment": "always"})) as strict:
        await approve_and_resume(strict, str(uuid.uuid4()))


async def approve_and_resume(served: Served, session: str) -> None:
    await run_agent(served, session, say(served.order()))
    outcome = outcome_of(await run_agent(served, session, say("yes")))
    assert isinstance(outcome, RunFinishedInterruptOutcome)
    (interrupt,) = outcome.interrupts
    assert "capture_payment" in (interrupt.message or "")
    assert "payments.capture" not in await served.world.operations()
    answer: JsonValue = {"interruptId": interrupt.id, "status": "resolved", "payload": {"approved": True}}
    resumed = await run_agent(served, session, {"resume": [answer]})
    assert isinstance(outcome_of(resumed), RunFinishedSuccessOutcome)
    assert "payments.capture" in await served.world.operations()


async def test_openai_clients_place_an_order_once(served: Served) -> None:
    async with AsyncOpenAI(base_url=f"{served.url}/v1", api_key=TOKEN) as client:
        quoted = await client.responses.create(model="countermand", input=served.order())
        assert "Say yes to place the order" in quoted.output_text
        streamed = await client.responses.create(
            model="countermand", input="yes", previous_response_id=quoted.id, stream=True
        )
        deltas = [event.delta async for event in streamed if event.type == "response.output_text.delta"]
        assert "Placed: 1 small" in "".join(deltas)
        # A client whose connection broke sends the reply again.
        again = await client.responses.create(model="countermand", input="yes", previous_response_id=quoted.id)
        assert again.output_text == "".join(deltas)
        with pytest.raises(UnprocessableEntityError, match="continue a conversation with previous_response_id"):
            await client.responses.create(
                model="countermand",
                input=[{"role": "assistant", "content": quoted.output_text}, {"role": "user", "content": "yes"}],
            )
    assert (await served.world.operations()).count("payments.capture") == 1


async def test_a2a_cancels_a_task_and_its_effects(served: Served) -> None:
    config = ClientConfig(streaming=False, httpx_client=httpx.AsyncClient(headers=HEADERS, timeout=60))
    client = await ClientFactory(config).create_from_url(served.url)
    context = f"a2a-{uuid.uuid4().hex[:8]}"

    def message(text: str) -> SendMessageRequest:
        return SendMessageRequest(message=new_text_message(text, context_id=context, role=Role.ROLE_USER))

    (quoted,) = await collected(client.send_message(message(served.order())))
    assert "Say yes to place the order" in get_artifact_text(quoted.task.artifacts[0])
    assert quoted.task.context_id == context

    slow = await served.world.fault("dns.register", "slow", delay_s=8)
    placing = message("yes")
    placing.configuration.return_immediately = True
    (started,) = await collected(client.send_message(placing))

    await until(lambda: served.world.fired(slow))
    cancelled = await client.cancel_task(CancelTaskRequest(id=started.task.id))
    assert cancelled.status.state == TaskState.TASK_STATE_CANCELED
    assert (await client.get_task(GetTaskRequest(id=started.task.id))).status.state == TaskState.TASK_STATE_CANCELED
    assert await served.world.active_effects() == []
    await client.close()


async def collected(items: AsyncIterator[ItemT]) -> list[ItemT]:
    return [item async for item in items]
