"""``Agent``: one member of a team as data, and the LangChain agent that is created from it."""
# LangGraph's graphs are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false

from collections.abc import Sequence
from typing import Annotated, Any, cast

from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.tools import BaseTool
from pydantic import Field, GetPydanticSchema, StringConstraints, ValidatorFunctionWrapHandler, WrapValidator
from typing_extensions import override

from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.agents.langgraph.builtin_tools import KeepOpenMiddleware, abort_transaction
from countermand.agents.middleware.turn_middleware import TurnMiddleware
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.scripted import OfflineModel
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.policy import Limit
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.toolset_extensions import ChatModel
from countermand.saga.model.types import FrozenModel
from countermand.tools.adapters.saga_tool import SagaTool
from countermand.tools.adapters.saga_tool_factory import declare_builtin
from countermand.tools.scripts.progress import RUN_PLAN_SCRIPT
from countermand.tools.scripts.tool import plan_script_tool

AgentName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_-]{1,48}$")]
"""Also part of the name of the tool that hands over to the agent, in which model providers allow no dots."""

_STAYS_OPEN = (
    "The transaction stays open after your answer, so the user can add to it. Call commit_transaction only when the "
    "user has everything that they want, and abort_transaction if a part of it is impossible: that undoes the earlier "
    "messages' steps too."
)


class TeamInvalid(CountermandError):
    """A team's file is invalid, or it has a tool that is not loaded; the message names the field and the reason."""


class _PlaceholderModel(OfflineModel):
    """The placeholder in a team that was built without a model. Each turn then has to name a model."""

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        raise ModelUnavailable("the team has no model: pass one to build(), or name one in the run's TurnContext")


def _name_or_model(value: object, as_name: ValidatorFunctionWrapHandler) -> object:
    """Accept a chat model as it is, and validate anything else as a model's name."""
    is_chat_model = callable(getattr(value, "get_name", None))
    return value if is_chat_model else as_name(value)


_ModelChoice = Annotated[
    str | ChatModel | None, GetPydanticSchema(lambda _, schema_of: schema_of(str | None)), WrapValidator(_name_or_model)
]
"""A model or its name. pydantic can't validate the protocol ``ChatModel``, so its schema has only the name."""


class Agent(FrozenModel):
    """One agent of a team.

    Attributes:
        name: Unique within the team.
        instructions: Its system prompt.
        tools: The names of the tools that it may call. It also gets ``abort_transaction``.
        handoffs: The agents that it may hand over to; each becomes a tool ``transfer_to_<name>``.
        model: A name such as ``openai:gpt-5``, or a configured chat model; by default the turn's or the team's.
        limits: Limits on this agent's calls in one saga, by tool.
    """

    name: AgentName
    instructions: str = Field(min_length=1)
    tools: tuple[str, ...] = ()
    handoffs: tuple[AgentName, ...] = ()
    model: _ModelChoice = None
    limits: dict[str, Limit] = Field(default={})


def create_member(
    agent: Agent,
    tools: Toolset,
    handoffs: Sequence[BaseTool],
    shared_model: ChatModel | None,
    *,
    keeps_open: bool,
    max_model_calls: int,
) -> ChatGraph:
    """Create the node of an agent.

    Args:
        agent: Its description.
        tools: All loaded tools, of which it gets those that it names.
        handoffs: The tools with which it hands the conversation over to its colleagues.
        shared_model: The team's model, for an agent without one of its own.
        keeps_open: Whether the saga stays open between the user's messages, until an agent commits or aborts it.
        max_model_calls: See ``Team``.

    Raises:
        TeamInvalid: ``tools`` lacks one that the agent names.
    """
    offered = [*_tools_of(agent, tools), *handoffs]

    if agent.model is None or isinstance(agent.model, str):
        # The middleware replaces this model if the agent or the turn names another.
        model = shared_model or _PlaceholderModel()
        middleware: list[Any] = [TurnMiddleware(model=agent.model or "", max_model_calls=max_model_calls)]
    else:
        # The agent has a configured model of its own, which a turn's model must not replace.
        model = agent.model
        middleware = [TurnMiddleware(keeps_model=True, max_model_calls=max_model_calls)]

    instructions = agent.instructions
    if keeps_open:
        # This middleware brings the tools that commit and abort.
        middleware.append(KeepOpenMiddleware())
        instructions += f"\n{_STAYS_OPEN}\n"
    else:
        offered.append(abort_transaction)
    return create_agent(
        cast("BaseChatModel", model), offered, system_prompt=instructions, middleware=middleware, name=agent.name
    )


def _tools_of(agent: Agent, loaded: Toolset) -> list[BaseTool]:
    """An agent's tools as a graph takes them."""
    known = {*loaded, RUN_PLAN_SCRIPT}
    if unknown := set(agent.tools) - known:
        raise TeamInvalid(f"{agent.name} has the unknown tool {min(unknown)!r}: use one of {', '.join(sorted(known))}")

    # ``loaded[name]`` is only a tool's declaration. ``declared`` has the objects that the application passed in.
    declared = {member.declaration.name: member for member in loaded.declared}
    tools: list[SagaTool] = []
    for name in agent.tools:
        if name == RUN_PLAN_SCRIPT:
            # This tool runs a script of the model's, which calls the agent's other tools. It is made from them below.
            continue
        member = declared[name]
        if isinstance(member, BaseTool):
            tools.append(cast("SagaTool", member))
        else:
            # A tool that was declared without LangChain needs a LangChain tool around it.
            tools.append(declare_builtin(loaded[name]))

    if RUN_PLAN_SCRIPT not in agent.tools:
        return [*tools]
    if not tools:
        raise TeamInvalid(f"{agent.name} has {RUN_PLAN_SCRIPT}, but no tool that a script could call: give it one")
    return [*tools, plan_script_tool(*tools)]
