"""The tools that the tests' workers serve: the demo's, and those of ``tests.support``."""

from countermand.agents.packs import Pack
from countermand.tools.builtin.toolset import BUILTIN
from order_desk.pack import DEMO
from tests.support.models import cashier
from tests.support.providers import account_payments, bulky_tools, custom_pack, faulty_tools, row_tools, unfenced_tools
from tests.support.sql import shop as sql_shop

SHARED = Pack(
    BUILTIN,
    DEMO,
    cashier.MODELS,
    account_payments.TOOLS,
    bulky_tools.TOOLS,
    custom_pack.TOOLS,
    faulty_tools.TOOLS,
    row_tools.TOOLS,
    sql_shop.TOOLS,
    unfenced_tools.TOOLS,
    graph="tests.support.models.desks:PARTIAL_ORDERS",
    examples=DEMO.examples,
)
