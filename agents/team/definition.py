"""The team as data: the agents, their tools and their handoffs. It is part of a workflow's start input."""

import json
from collections.abc import Mapping
from datetime import timedelta
from functools import cache
from typing import Annotated, Protocol, Self

from pydantic import (
    BaseModel,
    Field,
    GetPydanticSchema,
    StringConstraints,
    ValidatorFunctionWrapHandler,
    WrapValidator,
    field_serializer,
    model_validator,
)
from pydantic.json_schema import GenerateJsonSchema
from typing_extensions import override

from countermand.saga.model.policy import Limit, Policy
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import ID_PATTERN, Frozen, JsonObject
from countermand.saga.model.usage import ModelBudgets
from countermand.saga.policy.calls import Caller

CONFIRMED = "The user has confirmed in advance."
"""The line of the instructions that allows an agent to act without another confirmation."""

REMINDER = (
    "This transaction has effects, but it is not committed. If the task is complete, call commit, otherwise abort. "
    "If you end the turn now, everything is undone."
)
"""The message to an agent that ends its turn without committing; it is sent once per turn."""

AgentName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_-]{1,48}$")]
"""Also part of the name of the tool that hands over to the agent, in which model providers allow no dots."""

TRANSFER = "transfer_to_"
"""``transfer_to_<agent>`` hands the conversation over."""


class ChatModel(Protocol):
    """A LangChain chat model, optionally with fallbacks. This protocol avoids the slow import of its base class."""

    def get_name(self) -> str:
        """The name of its class."""
        ...


def _name_or_model(value: object, as_name: ValidatorFunctionWrapHandler) -> object:
    return value if callable(getattr(value, "get_name", None)) else as_name(value)


_ModelChoice = Annotated[
    str | ChatModel | None, GetPydanticSchema(lambda _, schema_of: schema_of(str | None)), WrapValidator(_name_or_model)
]

STAYS_OPEN = (
    "The transaction stays open after your answer, so the user can add to it. Call commit only when the user has "
    "everything that they want, and abort if a part of it is impossible: that undoes the earlier messages' steps too."
)
"""The line of the instructions in a team with ``keep_open``."""

OpenFor = Annotated[
    timedelta | None, Field(gt=timedelta(), le=timedelta(days=30), exclude_if=lambda time: time is None)
]
"""How long a saga waits for the user's next message before it is rolled back."""


class Agent(Frozen):
    """One agent of a team.

    Attributes:
        name: Unique within the team.
        instructions: Its system prompt. Tell it to call ``commit``, since uncommitted effects are undone.
        tools: The names of the tools that it may call.
        handoffs: The agents that it may hand over to; each becomes a tool ``transfer_to_<name>``.
        model: A name such as ``openai:gpt-5``, or a configured chat model; by default the turn's model. A model object
            stays in its process, so the worker needs the team too: ``Pack(..., teams={...})``.
        limits: Limits on this agent's calls in one saga, by tool.
        keep_open: Gives it the tool ``keep_open``, which keeps the saga open this long for the next message.
    """

    name: AgentName
    instructions: str = Field(min_length=1, max_length=20_000)
    tools: tuple[str, ...] = ()
    handoffs: tuple[AgentName, ...] = ()
    model: _ModelChoice = None
    limits: dict[str, Limit] = Field(default={})
    keep_open: OpenFor = None

    @property
    def model_name(self) -> str | None:
        """The name by which a worker finds the agent's own model."""
        if self.model is None or isinstance(self.model, str):
            return self.model
        version = getattr(self.model, "model_name", None) or getattr(self.model, "model", None)
        return f"{self.name}@{version if isinstance(version, str) else self.model.get_name()}".replace(":", "-")

    @field_serializer("model")
    def _by_name(self, _model: object) -> str | None:
        return self.model_name


class ServedGraph(Frozen):
    """Identifies a graph that an application serves; see ``Countermand.serve``.

    Attributes:
        name: The graph's name.
        task_queue: The application's task queue.
        lease: How long a call whose worker has died waits for another one.
    """

    name: str = Field(pattern=ID_PATTERN)
    task_queue: str
    lease: timedelta

    @property
    def run_queue(self) -> str:
        """The task queue of those processes of the application that serve this graph."""
        return f"{self.task_queue}-graph-{self.name}"


class Team(Frozen):
    """A group of agents that share one saga. The first agent receives the user's message.

    Attributes:
        agents: Up to 20 agents.
        graph: Your own graph in place of agents; set by ``Countermand.serve``.
        policy: The limits and approvals for all its calls.
        keep_open: How long uncommitted effects wait for the next message. By default they are undone with their turn.
        model_budgets: How many tokens and how much money its model calls may use.
        max_model_calls: A turn that needs more model calls is rolled back.
    """

    agents: tuple[Agent, ...] = Field(max_length=20)
    graph: ServedGraph | None = Field(default=None, exclude_if=lambda graph: not graph)
    policy: Policy = Field(default_factory=Policy)
    keep_open: OpenFor = None
    model_budgets: ModelBudgets = Field(default=ModelBudgets(), exclude_if=lambda budgets: budgets == ModelBudgets())
    max_model_calls: int = Field(default=40, ge=1, le=1_000)

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if bool(self.agents) == bool(self.graph):
            raise ValueError("a team needs at least 1 agent, or else a graph")
        names = [agent.name for agent in self.agents]
        if duplicates := {name for name in names if names.count(name) > 1}:
            raise ValueError(f"two agents have the name {min(duplicates)}: rename one")
        for agent in self.agents:
            if unknown := set(agent.handoffs) - set(names):
                raise ValueError(f"{agent.name} hands over to {min(unknown)}, which is not in the team")
            if missing := set(agent.limits) - set(agent.tools):
                raise ValueError(f"{agent.name} has a limit for {min(missing)}, which is not one of its tools")
        if self.agents and (missing := self.policy.ruled_tools - self.tools):
            raise ValueError(f"the policy has a rule for {min(missing)}, which no agent has as a tool")
        return self

    @property
    def spans_messages(self) -> bool:
        """Whether a saga may stay open for the next message."""
        return any(member.keep_open for member in (self, *self.agents))

    @property
    def name(self) -> str:
        """The name of its graph, or of its first agent."""
        return (self.graph or self.entry).name

    @property
    def entry(self) -> Agent:
        """The agent that starts a turn."""
        return self.agents[0]

    @property
    def tools(self) -> set[str]:
        """The tools of all agents."""
        return {tool for agent in self.agents for tool in agent.tools}

    @property
    def configured_models(self) -> dict[str, ChatModel]:
        """The models that agents were given as objects, by name."""
        models = {agent.model_name or "": agent.model for agent in self.agents}
        return {name: model for name, model in models.items() if model is not None and not isinstance(model, str)}

    def agent(self, name: str) -> Agent:
        """The agent with this name. Raises ``KeyError``."""
        return {agent.name: agent for agent in self.agents}[name]


# The tools that every agent has: they act on the saga itself, or hand over to another agent.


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
    """Return the policy guard's view of an agent: its name, the tools that it may call, and its limits."""
    return Caller(
        agent.name, (*agent.tools, *builtins_of(agent), *(TRANSFER + name for name in agent.handoffs)), agent.limits
    )


def builtin_args(name: str, agent: Agent) -> type[BaseModel] | None:
    """Return the arguments model of one of the agent's built-in tools; None if it has no such tool."""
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
    """Return a tool's argument schema as JSON. It is cached as text, because clients may modify a dict."""
    schema = args.model_json_schema(schema_generator=_WithoutTitles)
    # They only repeat the tool's name and description, in every request.
    return json.dumps({key: value for key, value in schema.items() if key not in {"title", "description"}})


def _describe_handoff(colleague: Agent) -> str:
    tools = ", ".join(colleague.tools) or "none"
    return f"Hand the conversation over to {colleague.name}, who has these tools: {tools}. The transaction continues."
