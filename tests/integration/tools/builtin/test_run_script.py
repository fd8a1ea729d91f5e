"""``run_script``: an agent's real Python, which has effects only by what the agent does with its output."""

from collections.abc import Callable

import pytest

from countermand.agents.guard.ownership import owned_ids
from countermand.agents.turn.turn import TurnInput
from countermand.agents.turn.workflow import AgentSaga
from countermand.demo.teams import ORDER_TEAM
from countermand.saga import SagaState, ToolRefused
from countermand.saga.model.types import JsonObject, StepContext
from countermand.saga.policy.approvals import decide_approval
from countermand.testing.env import SagaEnv
from countermand.tools.builtin.run_script import Script, TextFile, run_script, run_scripts_in
from countermand.tools.sandbox import bwrap
from tests.support.approvals import wait_for_approvals
from tests.support.chat_orders import BYE, COMMIT, TEXT, calls
from tests.support.planned_orders import active_kinds
from tests.support.served_tools import served

CALL = StepContext(saga_id="test", step_no=1, key="test:1")


AGENT = ORDER_TEAM.agents[0]
SCRIPTING = AGENT.model_copy(update={"tools": (*AGENT.tools, "run_script", "run_plan_script")})
TEAM = ORDER_TEAM.model_copy(update={"agents": (SCRIPTING,)})

PROPOSES_AN_ORDER: JsonObject = {
    "language": "python",
    "source": """
import csv
for order in csv.DictReader(open("orders.csv")):
    print(f"quote = quote_order(**{order})['quote_id']")
    print("reserve_stock(quote_id=quote)")
    print("authorize_payment(quote_id=quote)")
""",
    "files": [
        {"path": "orders.csv", "text": "plan,region,email,hostname\nsmall,eu-west,ada@example.com,ada.example.dev\n"}
    ],
}


@pytest.mark.parametrize(
    ("fault", "state", "kinds"),
    [(None, SagaState.COMMITTED, ["payment", "reservation"]), ("http_503", SagaState.COMPENSATED, [])],
)
async def test_a_script_proposes_steps_and_the_saga_runs_them(
    saga_env: SagaEnv, script: Callable[..., str], fault: str | None, state: SagaState, kinds: list[str]
) -> None:
    if fault is not None:
        await saga_env.world.fault("payments.authorize", fault)
    run = calls(("run_plan_script", {"script": "{{run_script.stdout}}"}), last="run_script")
    model = script(calls(("run_script", PROPOSES_AN_ORDER)), run, COMMIT, BYE)

    with run_scripts_in(bwrap.run):
        async with served(saga_env.client, saga_env.world) as env:
            turn = await env.start_turn(TEXT, model=model, team=TEAM)
            (request,) = await wait_for_approvals(turn)
            await decide_approval(env.client, request.id, granted=True, by="grace")
            result = await turn.result()

    assert request.tool == "run_script"
    assert result.saga.state is state
    assert await active_kinds(saga_env) == kinds


async def test_a_dry_run_neither_runs_a_script_nor_waits_for_its_approval(
    saga_env: SagaEnv, script: Callable[..., str]
) -> None:
    model = script(calls(("run_script", PROPOSES_AN_ORDER)), BYE)
    turn = TurnInput(text=TEXT, model=model, team=TEAM, dry_run=True, options=saga_env.options)

    result = await saga_env.client.execute_workflow(
        AgentSaga.run, turn, id=saga_env.new_id(), task_queue=saga_env.task_queue
    )

    assert [(line.tool, line.asks) for line in result.plan] == [("run_script", "approval.always")]
    assert result.saga.steps == ()


async def test_a_script_returns_text_files_and_no_ids() -> None:
    source = "open('payment_id', 'w').write('pay_1')\nopen('picture', 'wb').write(bytes([255]))\n1 / 0"

    with run_scripts_in(bwrap.run):
        outcome = await run_script.forward(CALL, Script(language="python", source=source))

    assert (outcome.exit_code, outcome.omitted, outcome.isolation_level) == (1, 1, "shared-kernel")
    assert outcome.files == (TextFile(path="payment_id", text="pay_1"),)
    assert "line 3, in <module>\n    1 / 0" in outcome.stderr
    assert owned_ids(run_script, outcome.model_dump(mode="json")) == []


async def test_without_a_sandbox_scripts_are_refused() -> None:
    with pytest.raises(ToolRefused, match="has no sandbox for scripts"):
        await run_script.forward(CALL, Script(language="shell", source="true"))
