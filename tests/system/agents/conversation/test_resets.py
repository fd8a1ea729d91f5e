"""Turns and sessions that an operator resets, and whose model then decides differently."""

from collections.abc import Callable
from pathlib import Path

import pytest
from temporalio.client import WorkflowHandle

from countermand import CauseKind, SagaState
from countermand.agents.context.messages import as_json
from countermand.agents.conversation.workflow import ChatSession
from countermand.agents.models.scripted import ScriptStep
from countermand.agents.turn.result import TurnResult
from countermand.agents.turn.workflow import GraphTurn
from countermand.testing.waiting import until
from order_desk.testing import DemoEnv
from tests.support.models.chat_orders import BYE, CHARGE, COMMIT, MAIL, QUOTE, RESERVE, TEXT, calls
from tests.support.sagas.planned_orders import EFFECTS, active_kinds
from tests.support.sagas.resetting import reset, reset_points

Script = Callable[..., str]
Handle = WorkflowHandle[GraphTurn, TurnResult]

THIRD_THOUGHT = 4
"""The workflow task, from 0, with the third model call: each model call and each tool call adds one."""

ABORT = calls(("abort", {"reason": "it is too dear"}))
PLACED = (QUOTE, RESERVE, CHARGE, COMMIT, BYE)


async def reset_with_new_decisions(
    env: DemoEnv, script: Script, first: tuple[ScriptStep, ...], *new_steps: ScriptStep
) -> Handle:
    """Run a turn, and reset it to its third model call, after which the model follows another script."""
    model = script(*first)
    turn = await env.start_turn("An order", model=model)
    await turn.result()
    _rewrite(model, script(*new_steps))
    points, run_id = await reset_points(env.client, turn.id)
    new = await reset(env.client, turn.id, run_id, points[THIRD_THOUGHT])
    return env.client.get_workflow_handle_for(GraphTurn.run, turn.id, run_id=new)


def _rewrite(model: str, other: str) -> None:
    path, new_steps = (Path(name.removeprefix("script:")) for name in (model, other))
    path.write_text(new_steps.read_text("utf-8"), "utf-8")


async def test_the_same_decisions_commit_the_same_order(saga_env: DemoEnv, script: Script) -> None:
    turn = await reset_with_new_decisions(saga_env, script, PLACED, *PLACED)

    assert (await turn.result()).saga.state is SagaState.COMMITTED
    assert await active_kinds(saga_env) == ["payment", "reservation"]


@pytest.mark.parametrize(
    "new_steps",
    [
        (QUOTE, RESERVE, COMMIT, BYE),
        (QUOTE, RESERVE, RESERVE, COMMIT, BYE),
        (QUOTE, RESERVE, ABORT),
    ],
    ids=["less", "another step", "nothing"],
)
async def test_steps_before_a_reset_that_are_not_repeated_are_undone(
    saga_env: DemoEnv, script: Script, new_steps: tuple[ScriptStep, ...]
) -> None:
    turn = await reset_with_new_decisions(saga_env, script, PLACED, *new_steps)

    saga = (await turn.result()).saga
    assert saga.state is SagaState.COMPENSATED
    assert saga.cause is not None
    assert saga.cause.kind is (CauseKind.ABORTED if ABORT in new_steps else CauseKind.TERMINATED)
    assert await saga_env.world.operations() == [
        "inventory.reserve", "payments.authorize", "payments.void", "inventory.release",
    ]  # fmt: skip


async def test_a_mail_that_was_sent_before_a_reset_needs_attention(saga_env: DemoEnv, script: Script) -> None:
    turn = await reset_with_new_decisions(
        saga_env, script, (QUOTE, RESERVE, MAIL, COMMIT, BYE), QUOTE, RESERVE, COMMIT, BYE
    )

    saga = (await turn.result()).saga
    assert saga.state is SagaState.NEEDS_ATTENTION
    assert [residual.tool for residual in saga.residuals] == ["reserve_stock", "send_confirmation"]
    assert await active_kinds(saga_env) == ["message", "reservation"]


async def test_a_session_that_is_reset_reads_the_results_of_its_turns(saga_env: DemoEnv) -> None:
    talk = saga_env.chat()
    placed = await talk.say(TEXT, confirmed=True)
    session = saga_env.client.get_workflow_handle_for(ChatSession.run, talk.chat.session)
    points, run_id = await reset_points(saga_env.client, session.id)
    await reset(saga_env.client, session.id, run_id, points[0])

    async def knows() -> bool:
        return (await session.query(ChatSession.context)).messages[-len(placed.messages) :] == as_json(placed.messages)

    await until(knows)
    repeated = await talk.say("yes", confirmed=True)
    assert repeated.turn == placed.turn + 1
    assert await active_kinds(saga_env) == sorted(EFFECTS)
