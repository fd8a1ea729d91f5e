"""One agent that places the demo's order on Stripe, AWS and SMTP."""
# LangGraph's graphs are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false

from langchain.agents import create_agent

from countermand import Countermand, Limit, Limits, Policy, abort_transaction
from countermand.agents import TurnContext, TurnMiddleware, preview_revocation, revoke_transaction
from order_desk.agents import CONSENT_RULES, SAGA_RULES
from order_desk.consent import ConsentMiddleware
from order_desk.order_real import TOOLSET
from order_desk.stub.model import StubModel

_INSTRUCTIONS = f"""\
You are the order desk of a company that sells hosted environments. Take the customer's order, ask for missing
details (plan, region, e-mail, host name), and quote it with quote_order. Place the order only after the customer has
confirmed the quote.
To place an order: hold_order_payment, launch_environment, balance_instances once for each load balancer,
read_host_name, route_host_name, await_load_balancer for each load balancer, capture_card_payment, mail_confirmation.
A host name that has records is in use: abort the order.
{CONSENT_RULES}{SAGA_RULES}"""

_READS = ("quote_order", "read_host_name", "await_load_balancer")
_ORDER = (
    "hold_order_payment",
    "launch_environment",
    "balance_instances",
    "route_host_name",
    "capture_card_payment",
    "mail_confirmation",
)

POLICY = Policy(
    all_or_none=(_ORDER,),
    # A quote has at most 10 load balancers.
    limits=Limits(tools={"hold_order_payment": Limit(count=1), "balance_instances": Limit(count=10)}),
    approvals={"hold_order_payment": "above 100000"},
)

# The toolsets of the providers have more tools than an order needs.
_TOOLS = [tool for tool in TOOLSET.declared if tool.name in {*_READS, *_ORDER}]

clerk = create_agent(
    StubModel(),
    [*_TOOLS, preview_revocation, revoke_transaction, abort_transaction],
    system_prompt=_INSTRUCTIONS,
    middleware=[ConsentMiddleware(_ORDER), TurnMiddleware()],
    context_schema=TurnContext,
    name="order",
)

sagas = Countermand(TOOLSET, name="order-desk-real")
desk = sagas.wrap(clerk, policy=POLICY)
