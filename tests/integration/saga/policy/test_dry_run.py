"""A dry run returns the complete plan, and has no effect."""

from countermand import Policy
from countermand.agents.chat.turn_io import TurnInput, TurnResult
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.saga.model.types import FrozenModel
from countermand.saga.policy.calls import simulated_result
from order_desk.agents import POLICY, desk
from tests.support.models.chat_orders import TEXT
from tests.support.sagas.env import DemoEnv


async def planned(env: DemoEnv, policy: Policy = POLICY) -> TurnResult:
    served = env.serve(desk).model_copy(update={"policy": policy})
    turn = TurnInput(text=TEXT, model="stub", graph=served, confirmed=True, dry_run=True, options=env.options)
    return await env.client.execute_workflow(GraphTurn.run, turn, id=env.new_id(), task_queue=env.task_queue)


async def test_a_dry_run_lists_every_step_without_effect(saga_env: DemoEnv) -> None:
    result = await planned(saga_env)

    assert [(line.agent, line.tool) for line in result.plan] == [
        ("concierge", "reserve_stock"),
        ("billing", "authorize_payment"),
        ("infrastructure", "provision_cluster"),
        ("infrastructure", "create_load_balancer"),
        ("infrastructure", "create_load_balancer"),
        ("infrastructure", "register_domain_route"),
        ("fulfilment", "capture_payment"),
        ("fulfilment", "send_confirmation"),
    ]
    assert await saga_env.world.ledger() == []


async def test_a_dry_run_shows_prices_undos_approvals_and_the_point_of_no_return(saga_env: DemoEnv) -> None:
    result = await planned(saga_env, Policy(approvals={"capture_payment": "always"}))

    charge, capture, mail = (result.plan[place] for place in (1, 6, 7))
    assert str(charge.price) == "185.00 USD"
    assert charge.undo == "Void the authorization, or refund the payment if it has been captured since."
    assert capture.asks == "approval.always"
    assert [line.tool for line in result.plan if line.point_of_no_return] == [mail.tool]


class Part(FrozenModel):
    """A part of an assembly."""

    part_id: str
    count: int
    parts: "tuple[Part, ...]" = ()


class Assembly(FrozenModel):
    """A result with nested models."""

    main: Part | None
    sizes: tuple[float, ...]
    ready: bool
    notes: dict[str, str]


def test_a_simulated_result_has_the_fields_of_the_tools_model() -> None:
    assert simulated_result(Assembly, 3) == {
        "main": {"part_id": "planned-3", "count": 1, "parts": [{}]},
        "sizes": [1],
        "ready": False,
        "notes": {},
    }
