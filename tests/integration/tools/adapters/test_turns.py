"""Models call external tools: valid arguments pass unchanged, and invalid ones can be corrected."""

from collections.abc import AsyncGenerator, Callable
from dataclasses import replace
from datetime import timedelta
from typing import cast

import pytest
from langchain_core.messages import ToolMessage
from langchain_core.tools import BaseTool, StructuredTool
from pydantic import BaseModel, JsonValue, field_validator
from temporalio.client import Client

from countermand import SagaState, ToolRefused, compensable
from countermand.agents.chat.client import ToolNotServed
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.turn_io import TurnResult
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import EffectKind, JsonObject, StepContext
from countermand.tools.adapters.saga_tool_factory import declare_builtin
from order_desk.testing import WorldUnderTest
from tests.support.mcp.shop import refund_by_key
from tests.support.models.chat_orders import BYE, calls
from tests.support.models.desks import one_agent
from tests.support.sagas.env import DemoEnv, Talk
from tests.support.served_tools import served

Script = Callable[..., str]
TEXT: JsonObject = {"type": "string"}
SCHEMAS: dict[str, object] = {
    "f_charge": {"properties": {"amount": {"type": "integer"}, "idempotency_key": TEXT}, "required": ["amount"]},
    "f_camel": {
        "properties": {"amount": {"type": "integer"}, "idempotencyKey": TEXT},
        "required": ["amount", "idempotencyKey"],
    },
    "f_either": {
        "oneOf": [
            {"properties": {"iban": TEXT}, "required": ["iban"]},
            {"properties": {"card": TEXT}, "required": ["card"], "additionalProperties": False},
        ]
    },
    "f_open": {"properties": {"name": TEXT}, "additionalProperties": True},
    "f_name": {"properties": {"name": {"type": "string", "pattern": r"^\p{L}+$"}}},
    "f_refund": {"properties": {"original_key": TEXT, "idempotency_key": TEXT}, "required": ["original_key"]},
}

received: list[tuple[str, JsonObject]] = []
"""The calls that the external system received."""


def existing(name: str) -> BaseTool:
    async def call(**args: JsonValue) -> JsonObject:
        received.append((name, args))
        return {"effective": True} if name == "f_refund" else {}

    schema = {"type": "object", **cast("JsonObject", SCHEMAS[name])}
    return StructuredTool(name=name, description=name, args_schema=schema, coroutine=call)


@pytest.fixture
async def desk(temporal_local: Client, world: WorldUnderTest) -> AsyncGenerator[DemoEnv]:
    declare = compensable(
        undo=refund_by_key(existing("f_refund")), price="free", timeout=timedelta(seconds=10), refusals=(ToolRefused,)
    )
    tools = [declare(existing(name)) for name in SCHEMAS]
    received.clear()
    async with served(temporal_local, world, *tools) as env:
        yield env


async def play(env: DemoEnv, model: str) -> TurnResult:
    clerk = one_agent(*SCHEMAS, "look_up_name", of=Toolset(SERVED, tools_of(env.client)))
    return await (await env.start_turn("Do it", model=model, graph=clerk)).result()


def errors(result: TurnResult) -> list[str]:
    return [one.text for one in result.messages if isinstance(one, ToolMessage) and one.status == "error"]


CHARGE = calls(("f_charge", {"amount": 5}))


@pytest.mark.parametrize(
    ("name", "args", "keyed"),
    [
        ("f_open", {"name": "a", "zip": [1, {"x": None}]}, None),
        ("f_either", {"iban": "x", "note": "mine"}, None),
        ("f_either", {"card": "x"}, None),
        ("f_camel", {"amount": 7}, "idempotencyKey"),
        ("f_name", {"name": "Zoë"}, None),
    ],
)
async def test_valid_arguments_reach_the_tool_unchanged_with_the_steps_key(
    desk: DemoEnv, script: Script, name: str, args: JsonObject, keyed: str | None
) -> None:
    result = await play(desk, script(CHARGE, calls((name, args)), BYE))

    assert errors(result) == []
    assert result.saga.state is SagaState.COMMITTED
    given = args | ({keyed: result.saga.steps[1].key} if keyed else {})
    assert received[1:] == [(name, given)]


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("name", "args", "reason"),
    [
        ("f_name", {"name": "R2D2"}, 'name: "R2D2" does not match'),
        ("f_either", {"iban": 3}, "matches no alternative"),
        (
            "f_open",
            {"name": "a", "idempotencyKey": "mine"},
            "not run: idempotencyKey: Countermand sets idempotency keys",
        ),
        ("f_open", {"name": "a", "IDEMPOTENCY_KEY": "mine"}, "not run: IDEMPOTENCY_KEY: Countermand sets"),
        ("f_open", {"request": {"items": [{"Idempotency-Key": "x"}]}}, "not run: request.items.0.Idempotency-Key: "),
        ("f_charge", {"amount": 5, "idempotency_key": "mine"}, "not run: idempotency_key: Countermand sets"),
    ],
)
async def test_invalid_arguments_are_reported_to_the_model_which_may_correct_them(
    desk: DemoEnv, script: Script, name: str, args: JsonObject, reason: str
) -> None:
    valid: dict[str, JsonObject] = {"f_charge": {"amount": 6}, "f_either": {"card": "x"}}
    corrected = valid.get(name, {"name": "a"})
    result = await play(desk, script(CHARGE, calls((name, args)), calls((name, corrected)), BYE))

    assert reason in errors(result)[0]
    assert result.saga.state is SagaState.COMMITTED
    assert [tool for tool, _ in received] == ["f_charge", name]


async def test_a_camel_cased_call_is_undone_by_its_key(desk: DemoEnv, script: Script) -> None:
    result = await play(
        desk, script(calls(("f_camel", {"amount": 7})), calls(("abort_transaction", {"reason": "no"})), BYE)
    )

    key = result.saga.steps[0].key
    assert result.saga.state is SagaState.COMPENSATED
    assert received[-1] == ("f_refund", {"original_key": key, "idempotency_key": undo_key_of(key)})


class Careless(BaseModel):
    """Arguments with a faulty validator."""

    name: str

    @field_validator("name")
    @classmethod
    def _known(cls, name: str) -> str:
        return {"ada": "Ada"}[name]


async def _look_up(_call: StepContext, args: Careless) -> Careless:
    return args


# LangChain does not validate the arguments of a built-in tool, so the saga is the first to run this validator.
look_up_name = declare_builtin(
    ToolSpec(
        name="look_up_name",
        description="Look up a name.",
        effect=EffectKind.READ,
        args=Careless,
        result=Careless,
        forward=_look_up,
    )
)

SERVED = Toolset(look_up_name)


async def test_a_custom_validator_that_raises_refuses_the_call_and_earlier_steps_remain(
    desk: DemoEnv, script: Script
) -> None:
    result = await play(desk, script(CHARGE, calls(("look_up_name", {"name": "eve"})), BYE))

    assert errors(result) == ["look_up_name: not run: the arguments can't be checked: KeyError: 'eve'"]
    assert result.saga.state is SagaState.COMMITTED


def with_unknown_tool(env: DemoEnv) -> ServedGraph:
    """The default graph as a client describes it that has loaded another toolset than the worker."""
    served = env.serve()
    return served.model_copy(update={"tools": (*served.tools, "wire_money")})


async def test_a_session_rejects_a_graph_with_an_unknown_tool(saga_env: DemoEnv) -> None:
    talk = Talk(replace(saga_env.chat().chat, graph=with_unknown_tool(saga_env)))

    with pytest.raises(ToolNotServed, match=r"unknown tool 'wire_money': load the application .* COUNTERMAND_APP="):
        await talk.say("Do it")
