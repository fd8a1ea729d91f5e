"""The tools that every agent has: they act on the saga itself, or hand over to another agent."""

import json
from collections.abc import Mapping
from functools import cache

from pydantic import BaseModel, Field
from pydantic.json_schema import GenerateJsonSchema
from typing_extensions import override

from countermand.agents.team.definition import Agent, Team
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Frozen, JsonObject
from countermand.saga.policy.calls import Caller

TRANSFER = "transfer_to_"
"""``transfer_to_<agent>`` hands the conversation over."""


class Commit(Frozen):
    """Make everything done in this transaction final. Call it once, when the task is complete."""


class Abort(Frozen):
    """Undo everything done in this transaction, in reverse order."""

    reason: str = Field(max_length=500, description="Why, in words for the user.")


class UndoTo(Frozen):
    """Undo the steps after the given one, and continue from there in the same transaction."""

    step_no: int = Field(ge=0, description="The last step to keep; 0 keeps none.")


class KeepOpen(Frozen):
    """Keep this transaction open until the user's next message, then answer. If none comes in time, it is undone."""


class Transfer(Frozen):
    """Hand the conversation over; it continues in the same transaction."""

    note: str = Field(default="", max_length=500, description="What your colleague has to do.")


class HandedOver(Frozen):
    """The agent that continues the conversation."""

    agent: str


BUILTINS: Mapping[str, type[BaseModel]] = {"commit": Commit, "abort": Abort, "undo_to": UndoTo}
"""The tools of every agent."""


def builtins_of(agent: Agent) -> Mapping[str, type[BaseModel]]:
    """The tools with which an agent acts on its saga."""
    return {**BUILTINS, "keep_open": KeepOpen} if agent.keep_open else BUILTINS


def as_caller(agent: Agent) -> Caller:
    """An agent as the guard sees it."""
    return Caller(
        agent.name, (*agent.tools, *builtins_of(agent), *(TRANSFER + name for name in agent.handoffs)), agent.limits
    )


def builtin_args(name: str, agent: Agent) -> type[BaseModel] | None:
    """The arguments of a built-in tool of this agent; None if it has no such tool."""
    if name.removeprefix(TRANSFER) in agent.handoffs and name.startswith(TRANSFER):
        return Transfer
    return builtins_of(agent).get(name)


def tool_schemas(agent: Agent, team: Team, served: Toolset) -> list[JsonObject]:
    """The schemas of an agent's tools, in the form that all of LangChain's providers accept."""
    tools = {name: (tool.description, tool.args) for name, tool in served.items() if name in agent.tools}
    tools |= {name: (args.__doc__ or name, args) for name, args in builtins_of(agent).items()}
    tools |= {f"{TRANSFER}{name}": (_describe_handoff(team.agent(name)), Transfer) for name in agent.handoffs}
    return [
        {
            "type": "function",
            "function": {"name": name, "description": description, "parameters": json.loads(_schema(args))},
        }
        for name, (description, args) in tools.items()
    ]


class _WithoutTitles(GenerateJsonSchema):
    @override
    def field_title_should_be_set(self, schema: object) -> bool:
        return False


@cache
def _schema(args: type[BaseModel]) -> str:
    """Cached, because creating a schema takes a millisecond; as text, because clients may modify their input."""
    schema = args.model_json_schema(schema_generator=_WithoutTitles)
    # They only repeat the tool's name and description, in every request.
    return json.dumps({key: value for key, value in schema.items() if key not in {"title", "description"}})


def _describe_handoff(colleague: Agent) -> str:
    tools = ", ".join(colleague.tools) or "none"
    return f"Hand the conversation over to {colleague.name}, who has these tools: {tools}. The transaction continues."
