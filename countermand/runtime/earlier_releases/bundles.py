"""Converts a recorded test of format 1, which had one saga, into a conversation of one message."""

import json

from pydantic import BaseModel, Field, JsonValue, ValidationError

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import JsonObject

_OF_BUNDLE = {"contains", "graph", "served", "principal"}
_OF_SAGA = {"state", "cause", "message", "steps"}


class _RunInput(BaseModel):
    state: JsonValue = None
    configurable: JsonObject = {}
    context: JsonValue = None


class _Runs(BaseModel):
    inputs: list[_RunInput] = Field(min_length=1)
    model_calls: list[JsonValue] = []
    tool_calls: list[JsonValue] = []
    part_of_graph: list[str] = []


class _Bundle(BaseModel, extra="allow"):
    runs: _Runs
    lookups: list[JsonObject] = []


def upgraded_bundle(text: str) -> str:
    """Return a bundle's JSON in today's format. Any text that is not of format 1 stays as it is.

    Raises:
        CountermandError: Its saga has paused. A replay gives an answer only to its question, which was not recorded.
    """
    try:
        bundle = _Bundle.model_validate_json(text)
    except ValidationError:
        return text
    first, *later = bundle.runs.inputs
    if later:
        raise CountermandError(
            "this bundle of 0.4 or 0.5 has a pause, and lacks what was asked: record its conversation again"
        )
    # An ownership check was recorded by its ids, and a replay looks it up by its call.
    lookups = [lookup for lookup in bundle.lookups if lookup.get("kind") != "owns"]
    message = {
        "input": first.state,
        "configurable": first.configurable,
        "context": first.context,
        "model_calls": bundle.runs.model_calls,
        "tool_calls": bundle.runs.tool_calls,
        "sagas": [bundle.model_dump(include=_OF_SAGA) | {"lookups": lookups}],
    }
    converted = {"format": 2, "part_of_graph": bundle.runs.part_of_graph, "messages": [message]}
    return json.dumps(bundle.model_dump(include=_OF_BUNDLE) | converted)
