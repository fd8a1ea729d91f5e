"""The tools that the tests' workers serve: the demo's, and those of ``tests.support``."""

from countermand.agents.team.packs import Pack
from countermand.demo.pack import DEMO
from countermand.tools.builtin.toolset import BUILTIN
from tests.support import (
    account_payments,
    bulky_tools,
    cashier,
    custom_pack,
    faulty_tools,
    row_tools,
    sql_shop,
    unfenced_tools,
)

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
)
