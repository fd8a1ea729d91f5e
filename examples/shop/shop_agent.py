# pyright: basic
"""An ordering agent for django-oscar. Each message is a saga."""

import os

from langchain.agents import create_agent
from langchain.agents.middleware import ToolRetryMiddleware
from shop_consent import CommandMiddleware
from shop_stub import Clerk
from shop_tools import READS, WRITES

from countermand import Countermand, Policy

PROMPT = "You take orders for a shop. Call one tool at a time. Order or pay only when the customer asks you to."

model = os.environ.get("SHOP_MODEL") or Clerk()
# The saga recovers only its steps. Without this, one failed read would roll the order back.
retry_reads = ToolRetryMiddleware(tools=[read.__name__ for read in READS], max_retries=4, on_failure="error")
graph = create_agent(model, [*READS, *WRITES], system_prompt=PROMPT, middleware=[CommandMiddleware(), retry_reads])
sagas = Countermand(name="shop")
agent = sagas.wrap(graph, policy=Policy(all_or_none=(("pay_cart", "check_out"),)))
