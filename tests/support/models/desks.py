"""Graphs for tests of conversations and batches, such as one agent with all tools of the demo.

One agent needs no handoffs, so its scripts and its turns are shorter than those of the demo's four.
"""

from typing import Any

from langchain_core.tools import BaseTool

from countermand import Countermand, Limit, Policy
from countermand.agents import plan_script_tool
from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.saga.model.toolset import Toolset
from countermand.tools.adapters.saga_tool_factory import declare_builtin
from countermand.tools.builtin.toolset import BUILTIN
from countermand.tools.scripts.progress import RUN_PLAN_SCRIPT
from order_desk.agents import POLICY, SAGA_RULES
from tests.support.models.clerk import clerk_with
from tests.support.toolset import SHARED

ORDER_TOOLS = ("quote_order", "look_up_domain", *POLICY.all_or_none[0], "revoke_transaction")
ORDER_INSTRUCTIONS = f"You take orders for hosted environments.\n{SAGA_RULES}"


def one_agent(*names: str, policy: Policy | None = None, of: Toolset = SHARED, **options: Any) -> ChatGraph:
    """The wrapped graph of an agent with the named tools, for ``SagaEnv.serve``. See ``clerk_with`` for the options."""
    declared: dict[str, Any] = {tool.declaration.name: tool for tool in Toolset(BUILTIN, of).declared}
    chosen = [declared[name] for name in names if name != RUN_PLAN_SCRIPT]
    tools: list[Any] = [tool if isinstance(tool, BaseTool) else declare_builtin(tool.declaration) for tool in chosen]
    if RUN_PLAN_SCRIPT in names:
        tools.append(plan_script_tool(*tools))
    return Countermand(of, name="tests").wrap(clerk_with(*tools, **options), policy=policy or Policy())


def order_desk(policy: Policy, *more_tools: str, of: Toolset = SHARED) -> ChatGraph:
    """The graph of an agent named ``order``, which has the tools of an order and may charge once."""
    limits = policy.limits.model_copy(update={"agents": {"order": {"authorize_payment": Limit(count=1)}}})
    limited = policy.model_copy(update={"limits": limits})
    return one_agent(*ORDER_TOOLS, *more_tools, policy=limited, of=of, name="order", instructions=ORDER_INSTRUCTIONS)


WHOLE_ORDERS = order_desk(Policy(all_or_none=POLICY.all_or_none))
"""It commits only whole orders, as the demo does."""

PARTIAL_ORDERS = order_desk(Policy())
"""The default graph of the tests' workers. It may commit a part of an order, which keeps tests short."""
