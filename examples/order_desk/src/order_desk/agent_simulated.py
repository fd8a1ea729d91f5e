"""The agent of ``agent_real``, on the simulated Stripe, AWS and SMTP: the graph of ``make chat-real``."""
# LangGraph's graphs are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false

from countermand import Countermand
from order_desk.agent_real import POLICY, clerk
from order_desk.simulated_accounts import SIMULATED

sagas = Countermand(SIMULATED, name="order-desk-simulated")
desk = sagas.wrap(clerk, policy=POLICY)
