"""``run_script``: an agent's real Python, which has effects only by what the agent does with its output."""

from collections.abc import Callable

import pytest

from countermand import ToolRefused
from countermand.agents.chat.turn_io import TurnInput
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.saga.model.types import JsonObject, StepContext
from countermand.tools.builtin.run_script import Script, run_script
from tests.support.models.chat_orders import BYE, TEXT, calls
from tests.support.models.desks import one_agent
from tests.support.sagas.env import DemoEnv

CALL = StepContext(saga_id="test", step_no=1, key="test:1")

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


async def test_a_dry_run_neither_runs_a_script_nor_waits_for_its_approval(
    saga_env: DemoEnv, script: Callable[..., str]
) -> None:
    model = script(calls(("run_script", PROPOSES_AN_ORDER)), BYE)
    turn = TurnInput(
        text=TEXT, model=model, graph=saga_env.serve(one_agent("run_script")), dry_run=True, options=saga_env.options
    )

    result = await saga_env.client.execute_workflow(
        GraphTurn.run, turn, id=saga_env.new_id(), task_queue=saga_env.task_queue
    )

    assert [(line.tool, line.asks) for line in result.plan] == [("run_script", "approval.always")]
    assert result.saga.steps == ()


async def test_without_a_sandbox_scripts_are_refused() -> None:
    with pytest.raises(ToolRefused, match="has no sandbox for scripts"):
        await run_script.forward(CALL, Script(language="shell", source="true"))
