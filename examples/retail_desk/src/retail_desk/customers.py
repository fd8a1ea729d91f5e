"""Tools that change a customer, or hand the conversation over to a person."""

from pydantic import Field

from countermand import FrozenModel
from countermand.tools.sql import Rows, sql_tool
from retail_desk.desk import SHOP
from retail_desk.models import Address, Handover, User


class ModifyUserAddress(Address):
    """Change a customer's default address. Pass the complete new address."""

    user_id: str


class TransferToHumanAgents(FrozenModel):
    """Hand the conversation over to a person."""

    summary: str = Field(min_length=1, max_length=2000, description="What the customer wants, and what was tried.")


@sql_tool(SHOP, cost="free")
def modify_user_address(rows: Rows, args: ModifyUserAddress) -> User:
    """Change a customer's default address; existing orders keep theirs."""
    return rows.update("users", args.user_id, address=args.model_dump(exclude={"user_id"})).to(User)


@sql_tool(SHOP, cost="free")
def transfer_to_human_agents(rows: Rows, args: TransferToHumanAgents) -> Handover:
    """Add the conversation to the queue of the shop's support staff."""
    return rows.insert("handovers", handover_id=rows.key, summary=args.summary).to(Handover)
