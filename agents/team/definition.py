"""The team as data: the agents, their tools and their handoffs. It is part of a workflow's start input."""

from datetime import timedelta
from typing import Annotated, Protocol, Self

from pydantic import (
    Field,
    GetPydanticSchema,
    StringConstraints,
    ValidatorFunctionWrapHandler,
    WrapValidator,
    field_serializer,
    model_validator,
)

from countermand.saga.model.money import Limit
from countermand.saga.model.policy import Policy
from countermand.saga.model.types import ID_PATTERN, Frozen
from countermand.saga.policy.model_budgets import Budget

CONFIRMED = "The user has confirmed in advance."
"""The line of the instructions that allows an agent to act without another confirmation."""

REMINDER = (
    "This transaction has effects, but it is not committed. If the task is complete, call commit, otherwise abort. "
    "If you end the turn now, everything is undone."
)
"""The message to an agent that ends its turn without committing; it is sent once per turn."""

AgentName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_-]{1,48}$")]
"""Also part of the name of the tool that hands over to the agent, in which model providers allow no dots."""


class ChatModel(Protocol):
    """A LangChain chat model, optionally with fallbacks. This protocol avoids the slow import of its base class.

    Example::

        model: ChatModel = init_chat_model("openai:gpt-5", timeout=30)
    """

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

    Example::

        Agent(name="clerk", instructions="Lend books, then call commit.", tools=("find_book", "lend_book"))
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


class ModelBudgets(Frozen):
    """How much a team's model calls may use before a person must approve more.

    Attributes:
        session: The budget of one conversation.
        day: The budget of all conversations and batches of a tenant in a UTC day.

    Example::

        ModelBudgets(session=Budget(tokens=500_000), day=Budget(money=Money(amount=20_00, currency="usd")))
    """

    session: Budget = Budget()
    day: Budget = Budget()


class ServedGraph(Frozen):
    """Identifies a graph that an application serves; see ``Countermand.serve``.

    Attributes:
        name: The graph's name.
        task_queue: The application's task queue.
        lease: How long a call whose worker has died waits for another one.

    Example::

        served = sagas.serve(agent, name="travel").graph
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

    Example::

        Team(agents=(reception, billing), policy=Policy(approvals={"charge": "always"}))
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
