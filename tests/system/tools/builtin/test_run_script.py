"""``run_script`` in a real sandbox."""

from collections.abc import Callable

import pytest

from countermand import SagaState
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.policy.ownership import owned_ids
from countermand.tools.builtin.run_script import Script, TextFile, run_script, run_scripts_in
from countermand.tools.sandbox import bwrap
from tests.support.models.chat_orders import BYE, TEXT, calls
from tests.support.models.desks import one_agent
from tests.support.programs import BUBBLEWRAP
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import active_kinds
from tests.support.script_calls import CALL, PROPOSES_AN_ORDER
from tests.support.served_tools import served

SCRIPTING_DESK = one_agent("quote_order", "reserve_stock", "authorize_payment", "run_script", "run_plan_script")


@pytest.fixture(autouse=True)
def _bubblewrap() -> None:
    BUBBLEWRAP.require()


@pytest.mark.parametrize(
    ("fault", "state", "kinds"),
    [(None, SagaState.COMMITTED, ["payment", "reservation"]), ("http_503", SagaState.COMPENSATED, [])],
)
async def test_a_script_proposes_steps_and_the_saga_runs_them(
    saga_env: DemoEnv, script: Callable[..., str], fault: str | None, state: SagaState, kinds: list[str]
) -> None:
    if fault is not None:
        await saga_env.world.fault("payments.authorize", fault)
    run = calls(("run_plan_script", {"script": "{{run_script.stdout}}"}), last="run_script")
    model = script(calls(("run_script", PROPOSES_AN_ORDER)), run, BYE)

    with run_scripts_in(bwrap.run):
        async with served(saga_env.client, saga_env.world) as env:
            turn = await env.start_turn(TEXT, model=model, graph=SCRIPTING_DESK)
            (request,) = await wait_for_approvals(turn)
            await decide_approval(env.client, request.id, granted=True, by="grace")
            result = await turn.result()

    assert request.tool == "run_script"
    assert result.saga.state is state
    assert await active_kinds(saga_env) == kinds


async def test_a_script_returns_text_files_and_no_ids() -> None:
    source = "open('payment_id', 'w').write('pay_1')\nopen('picture', 'wb').write(bytes([255]))\n1 / 0"

    with run_scripts_in(bwrap.run):
        outcome = await run_script.forward(CALL, Script(language="python", source=source))

    assert (outcome.exit_code, outcome.omitted, outcome.isolation_level) == (1, 1, "shared-kernel")
    assert outcome.files == (TextFile(path="payment_id", text="pay_1"),)
    assert "line 3, in <module>\n    1 / 0" in outcome.stderr
    assert owned_ids(run_script, outcome.model_dump(mode="json")) == []
