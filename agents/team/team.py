"""``Team``: agents and their handoffs as data, from Python or from a YAML file, and the graph that is built from it."""
# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownMemberType=false

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, Protocol, Self

import yaml
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.graph import END, START, StateGraph
from pydantic import Field, JsonValue, model_validator
from typing_extensions import override

from countermand._files import dotted, reading_file
from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.agents.middleware.handoffs import SharedState, handoff, next_agent
from countermand.agents.middleware.turn_context import TurnContext
from countermand.agents.models.resolve import resolve_model
from countermand.agents.team.agent import Agent, TeamInvalid, create_member
from countermand.saga.model.policy import Limit, Policy
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.toolset_extensions import ChatModel
from countermand.saga.model.types import FrozenModel
from countermand.tools.builtin.toolset import BUILTIN


class GraphWrapper(Protocol):
    """What a team needs of a ``Countermand``."""

    @property
    def tools(self) -> Toolset:
        """The tools that it was given."""
        ...

    @property
    def wrap(self) -> Callable[..., Any]:
        """Makes each run of a graph a saga."""
        ...


class _UniqueKeyYamlLoader(yaml.SafeLoader):
    """Rejects a repeated key, as the YAML standard does. PyYAML would drop its first value, which may be a rule."""

    @override
    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        keys: list[object] = []
        for key, _ in node.value:
            if key.value in keys:
                raise yaml.MarkedYAMLError(problem_mark=key.start_mark)
            keys.append(key.value)
        return super().construct_mapping(node, deep)


class Team(FrozenModel):
    """Agents that share one conversation and one saga. The first agent receives each message of the user.

    Attributes:
        agents: Up to 20 agents.
        policy: The limits and approvals for all its calls.
        keep_open: How long its effects wait for the next message, until an agent calls ``commit_transaction``. By
            default each message commits when it is answered.
        max_model_calls: A turn that needs more model calls is rolled back.

    Example::

        clerk = Agent(name="clerk", instructions="Book what the user wants.", tools=("book_flight",))
        agent = Team(agents=(clerk,)).build(Countermand(book_flight), model)
        agent.invoke({"messages": ["A flight to Oslo"]})
    """

    agents: tuple[Agent, ...] = Field(min_length=1, max_length=20)
    policy: Policy = Field(default_factory=Policy)
    keep_open: timedelta | None = Field(default=None, gt=timedelta(), le=timedelta(days=30))
    max_model_calls: int = Field(default=40, ge=1, le=1_000)

    @classmethod
    def load(cls, path: str | Path) -> Self:
        """Read a YAML file with the fields of a team and of its ``Policy``.

        Args:
            path: The file.

        Raises:
            TeamInvalid: It can't be read; the message names the field and the reason.
        """
        if not Path(path).is_file():
            raise TeamInvalid(f"team {path}: there is no such file")
        # Errors name a field as the file does, where the policy's fields are at the top.
        with reading_file(f"team {path}", TeamInvalid, lambda field: dotted(field).removeprefix("policy.")):
            content = _UniqueKeyYamlLoader(Path(path).read_text("utf-8")).get_single_data()
            return cls.model_validate(_with_policy(content))

    def build(
        self,
        sagas: GraphWrapper,
        model: str | ChatModel | None = None,
        *,
        checkpointer: BaseCheckpointSaver[Any] | None = None,
    ) -> ChatGraph:
        """Build the team's graph, and wrap it with the team's policy.

        Args:
            sagas: The ``Countermand`` that was given the agents' tools.
            model: For the agents that have none, unless a ``TurnContext`` names another.
            checkpointer: As in LangGraph's ``compile``. A served graph needs none.

        Returns:
            A compiled graph with one node for each agent, which takes and returns ``messages``.

        Raises:
            TeamInvalid: An agent has a tool that ``sagas`` was not given.
            ModelUnavailable: The model's name is invalid.
        """
        tools = Toolset(BUILTIN, sagas.tools)
        shared_model = resolve_model(model, tools.models) if isinstance(model, str) else model
        tools_by_agent = {agent.name: agent.tools for agent in self.agents}

        graph = StateGraph(SharedState, context_schema=TurnContext)
        for agent in self.agents:
            member = create_member(
                agent,
                tools,
                [handoff(colleague, tools_by_agent[colleague]) for colleague in agent.handoffs],
                shared_model,
                keeps_open=self.keep_open is not None,
                max_model_calls=self.max_model_calls,
            )
            graph.add_node(agent.name, member)
            graph.add_conditional_edges(agent.name, next_agent, [*agent.handoffs, END])
        graph.add_edge(START, self.agents[0].name)

        return sagas.wrap(
            graph.compile(checkpointer, name="team"),
            policy=self._policy_with_agents(),
            keep_open=self.keep_open,
        )

    @property
    def tools(self) -> set[str]:
        """The tools of all agents."""
        return {tool for agent in self.agents for tool in agent.tools}

    def _policy_with_agents(self) -> Policy:
        """The policy with the limits of the agents. An agent without a limit may call its tools freely."""
        limited = {tool for agent in self.agents for tool in agent.limits}
        by_agent: dict[str, dict[str, Limit]] = {}
        for agent in self.agents:
            # A tool with limits by agent is refused to any agent without a limit, so those agents get an empty one.
            own = {tool: agent.limits.get(tool, Limit()) for tool in agent.tools if tool in limited}
            if own:
                by_agent[agent.name] = own
        limits = self.policy.limits.model_copy(update={"agents": by_agent})
        return self.policy.model_copy(update={"limits": limits})

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        names = [agent.name for agent in self.agents]
        if duplicates := {name for name in names if names.count(name) > 1}:
            raise ValueError(f"two agents have the name {min(duplicates)}: rename one")
        for agent in self.agents:
            if unknown := set(agent.handoffs) - set(names):
                raise ValueError(f"{agent.name} hands over to {min(unknown)}, which is not in the team")
            if missing := set(agent.limits) - set(agent.tools):
                raise ValueError(f"{agent.name} has a limit for {min(missing)}, which is not one of its tools")
        if self.policy.limits.agents:
            raise ValueError("limits.agents is for a graph of your own: give each agent of a team its own limits")
        if missing := self.policy.ruled_tools - self.tools:
            raise ValueError(f"the policy has a rule for {min(missing)}, which no agent has as a tool")
        return self


def _with_policy(content: JsonValue) -> JsonValue:
    """Move the policy's fields from the top level of a team's file into its ``policy``."""
    # A file may also nest them under ``policy`` itself. Content that is no mapping is left for pydantic to reject.
    if not isinstance(content, dict) or "policy" in content:
        return content
    policy = {name: value for name, value in content.items() if name in Policy.model_fields}
    team = {name: value for name, value in content.items() if name not in policy}
    return {**team, "policy": policy}
