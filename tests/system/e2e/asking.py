"""The demo's agents, with an approval for every charge."""

from typing import Any

from countermand import Countermand, Policy
from order_desk.agents import graph
from order_desk.toolset import DEMO

sagas = Countermand(DEMO, name="asking")
# The embedded worker serves this queue, so an approval can be decided while no chat is running.
sagas.task_queue = sagas.settings.task_queue

_agents: Any = graph
desk = sagas.wrap(_agents.compile(), policy=Policy(approvals={"authorize_payment": "always"}))
