"""Graphs for tests of conversations and batches: teams, and one agent with all tools of the demo.

One agent needs no handoffs, so its scripts and its turns are shorter than those of the demo's four.
"""

from countermand import Agent, Countermand, Limit, Policy, Team
from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.saga.model.toolset import Toolset
from order_desk.agents import POLICY, SAGA_RULES
from tests.support.toolset import SHARED


def built(team: Team, tools: Toolset = SHARED) -> ChatGraph:
    """A team's graph, for ``SagaEnv.serve``. The worker that serves it makes its calls, not this application."""
    return team.build(Countermand(tools, name="tests"))


def one_agent(*tools: str, policy: Policy | None = None, of: Toolset = SHARED) -> ChatGraph:
    """The graph of an agent named ``clerk`` with these tools."""
    return built(Team(agents=(Agent(name="clerk", instructions="Go.", tools=tools),), policy=policy or Policy()), of)


ORDER_AGENT = Agent(
    name="order",
    instructions=f"You take orders for hosted environments.\n{SAGA_RULES}",
    tools=("quote_order", "look_up_domain", *POLICY.all_or_none[0], "revoke_transaction"),
    limits={"authorize_payment": Limit(count=1)},
)


def order_desk(policy: Policy) -> ChatGraph:
    """The graph of ``ORDER_AGENT`` with a policy."""
    return built(Team(agents=(ORDER_AGENT,), policy=policy))


WHOLE_ORDERS = order_desk(Policy(all_or_none=POLICY.all_or_none))
"""It commits only whole orders, as the demo does."""

PARTIAL_ORDERS = order_desk(Policy())
"""The default graph of the tests' workers. It may commit a part of an order, which keeps tests short."""
