"""``idempotent=`` names the field that gets the key. The model chooses the other fields of that object."""

import json
from contextlib import suppress
from typing import Any, NotRequired

import pytest
from fastmcp import FastMCP
from langchain.agents import create_agent
from langchain_core.tools import StructuredTool
from langchain_core.utils.function_calling import convert_to_openai_tool
from pydantic import BaseModel, Field
from typing_extensions import TypedDict

from countermand import Call, Countermand, SagaRolledBack, compensable
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool_descriptor import describe
from countermand.testing import ScriptedModel
from tests.support.mcp.shop import load_tools
from tests.support.own_graphs import GO

KEY = "idempotency-key"


class Meta(BaseModel):
    agent: str
    key: str = Field(alias=KEY)


MetaDict = TypedDict("MetaDict", {"agent": str, "idempotency-key": str, "note": NotRequired[str]})

SCHEMA: dict[str, Any] = {
    "type": "object",
    "properties": {"meta": {"$ref": "#/$defs/Meta"}},
    "$defs": {
        "Meta": {
            "type": "object",
            "properties": {"agent": {"type": "string"}, KEY: {"type": "string", "format": "uuid"}},
            "required": ["agent", KEY],
        }
    },
}


async def checkout_of(form: str, received: list[dict[str, Any]]) -> Any:
    def send(meta: Any) -> str:
        received.append(meta.model_dump(by_alias=True) if type(meta) is Meta else meta)
        if len(received) == 1:
            raise TimeoutError("no response")
        return "paid"

    def checkout(meta: Any) -> str:
        """Check out."""
        return send(meta)

    if form == "JSON schema":
        return StructuredTool(name="checkout", description="Check out.", args_schema=SCHEMA, func=checkout)
    kinds = {"model": Meta, "optional": Meta | None, "TypedDict": MetaDict, "dict": dict[str, str], "MCP": Meta}
    checkout.__annotations__ = {"meta": kinds[form], "return": str}
    if form != "MCP":
        return checkout
    server = FastMCP("shop")
    server.tool(checkout)
    return (await load_tools(server))["checkout"]


@pytest.mark.parametrize("form", ["model", "optional", "TypedDict", "dict", "JSON schema", "MCP"])
async def test_the_provider_gets_the_steps_key_in_each_attempt(sagas: Countermand, form: str) -> None:
    received: list[dict[str, Any]] = []
    undone: list[Call] = []
    checkout = compensable(
        undo=lambda call: undone.append(call),  # noqa: PLW0108
        undo_by="key",
        success=lambda _: True,
        classify=lambda _: "unavailable",
        idempotent=f"meta.{KEY}",
    )(await checkout_of(form, received))
    model = ScriptedModel.calling("checkout", {"meta": {"agent": "bot"}})

    with pytest.raises(SagaRolledBack):
        await sagas.wrap(create_agent(model, [checkout]), check=lambda *_: False).ainvoke(GO)

    assert received == [{"agent": "bot", KEY: undone[0].key}] * 2
    assert KEY not in json.dumps([convert_to_openai_tool(checkout), checkout.declaration.args.model_json_schema()])
    assert describe(checkout.declaration).options["idempotent"] is True


@pytest.mark.parametrize("form", ["model", "TypedDict", "dict", "JSON schema"])
async def test_a_key_that_the_model_makes_up_never_reaches_the_provider(sagas: Countermand, form: str) -> None:
    received: list[dict[str, Any]] = [{}]
    declare = compensable(undo=lambda _: None, refusals=(), idempotent=f"meta.{KEY}")
    model = ScriptedModel.calling("checkout", {"meta": {"agent": "bot", KEY: "made up"}})

    with suppress(SagaRolledBack):
        await sagas.wrap(create_agent(model, [declare(await checkout_of(form, received))])).ainvoke(GO)

    assert "made up" not in json.dumps(received)


def test_an_argument_of_any_name_can_take_the_key(sagas: Countermand) -> None:
    @compensable(undo=lambda _: None, refusals=(), idempotent="token")
    def launch(size: str, token: str) -> str:
        return f"{size} {token}"

    with sagas.transaction():
        launched = launch("small")

    assert ([*launch.args], len(launched)) == (["size"], len("small ") + 36)


async def test_another_field_with_the_same_definition_keeps_its_key() -> None:
    schema = SCHEMA | {"properties": SCHEMA["properties"] | {"original": {"$ref": "#/$defs/Meta"}}}
    refund = StructuredTool(name="refund", description="Refund.", args_schema=schema, func=print)

    declared = compensable(undo=lambda _: None, refusals=(), idempotent=f"meta.{KEY}")(refund)

    shown = convert_to_openai_tool(declared)["function"]["parameters"]
    assert [[*each["properties"]] for each in shown["properties"].values()] == [["agent"], ["agent", KEY]]
    assert shown["required"] == ["meta"]


def test_an_optional_object_is_required_if_only_the_model_can_complete_it() -> None:
    @compensable(undo=lambda _: None, idempotent=f"meta.{KEY}")
    def checkout(meta: Meta | None = None) -> None:
        assert meta

    assert convert_to_openai_tool(checkout)["function"]["parameters"]["required"] == ["meta"]


@pytest.mark.parametrize("place", ["mta.key", "meta.idempotency_ky", "meta.agent.key", "meta..key"])
@pytest.mark.parametrize("form", ["model", "TypedDict", "JSON schema"])
async def test_a_place_that_does_not_exist_is_rejected(form: str, place: str) -> None:
    with pytest.raises(ToolDeclarationError, match="idempotent is"):
        compensable(undo=lambda _: None, refusals=(), idempotent=place)(await checkout_of(form, []))
