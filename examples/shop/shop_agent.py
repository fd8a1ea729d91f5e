# pyright: basic
"""An ordering agent for django-oscar. Each message is a saga."""

import os

from langchain.agents import create_agent
from shop_stub import Clerk
from shop_tools import READS, WRITES

from countermand import Countermand, Policy

PROMPT = "You take orders for a shop. Call one tool at a time. Order or pay only when the customer asks you to."

graph = create_agent(os.environ.get("SHOP_MODEL") or Clerk(), [*READS, *WRITES], system_prompt=PROMPT)
sagas = Countermand(name="shop")
agent = sagas.wrap(graph, policy=Policy(all_or_none=(("pay_cart", "check_out"),)))
