"""Tools that leak secrets, for ``test_secrets``."""

import os
from dataclasses import replace

from countermand import Policy
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel
from countermand.tools.decorators import read_only
from order_desk.toolset import DEMO, ORDER_DESK
from tests.support.models.desks import order_desk

CARD_TOKEN = "tok_1QxSeededAndNobodys42"  # noqa: S105 - not a real token
CUSTOMER = "ada@example.com"


class CardOnFile(FrozenModel):
    """The provider's token of a card."""

    reference: str


@read_only().on_worker
async def look_up_card(email: str) -> CardOnFile:  # noqa: ARG001 - part of the schema
    """Return a secret."""
    return CardOnFile(reference=CARD_TOKEN)


@read_only(max_attempts=1).on_worker
async def check_card(reference: str) -> CardOnFile:
    """Fail with a message and local variables that contain two secrets and an email address."""
    key = os.environ["OPENAI_API_KEY"]
    raise RuntimeError(f"{reference} of {CUSTOMER} was refused to {key}")


TOOLS = Toolset(DEMO, look_up_card, check_card)
LEAKY = replace(ORDER_DESK, tools=TOOLS, graph="tests.system.e2e.leaky:desk")
desk = order_desk(Policy(), "look_up_card", "check_card", of=TOOLS)
