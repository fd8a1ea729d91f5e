"""The tools that the tests' workers serve: the demo's, and those of ``tests.support``."""

from countermand.saga.model.toolset import Toolset
from countermand.tools.builtin.toolset import BUILTIN
from order_desk.toolset import DEMO
from tests.support.providers import (
    account_payments,
    bulky_tools,
    custom_toolset,
    faulty_tools,
    row_tools,
    unfenced_tools,
)

SHARED = Toolset(
    BUILTIN,
    DEMO,
    account_payments.TOOLS,
    bulky_tools.TOOLS,
    custom_toolset.TOOLS,
    faulty_tools.TOOLS,
    row_tools.TOOLS,
    unfenced_tools.TOOLS,
)
