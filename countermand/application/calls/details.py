"""What a saga learns about a call besides its arguments: its tool, and the agent that chose it."""

import re
from contextvars import ContextVar

from langchain_core.runnables import RunnableConfig

from countermand.saga.driven.described import DescribedTool, describe
from countermand.saga.policy.calls import Caller
from countermand.tools.langchain.saga_tool import Definition

calling_agent: ContextVar[Caller | None] = ContextVar("calling_agent", default=None)
"""Set around calls, as in ``wrap_tool_call``, to hold them to an agent's own tools and limits."""


def caller_of(config: RunnableConfig) -> Caller:
    """The agent that makes a call: the one that is set, or else the one that ``create_agent`` has named."""
    name = str((config.get("metadata") or {}).get("lc_agent_name") or "")
    return calling_agent.get() or Caller(re.sub(r"[^A-Za-z0-9._-]", "-", name)[:64] or None)


def script_tools_of(definition: Definition) -> tuple[DescribedTool, ...]:
    """The tools that a script may call, with what the saga needs to plan it."""
    return tuple(describe(each.tool, each.results.schema()) for each in definition.script_tools)
